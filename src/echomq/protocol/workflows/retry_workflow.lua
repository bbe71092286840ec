-- retry_workflow: Restart a failed or cancelled workflow. Later `pump` calls rerun the nodes that did not complete.
--
-- Keys:
--   base  the queue's key prefix
-- Args:
--   id    workflow id
-- Reply:
--   `1`: the workflow is running again
--   `0`: the workflow does not exist, is running or has completed
--@use load_workflow
--@use check_workflow_keys
--@use is_row_taken
--@use open_workflow

local workflow = load_workflow(base_key, id)
check_workflow_keys(base_key)
local state = workflow and workflow.fields.state
if (state ~= 'failed' and state ~= 'cancelled') or is_row_taken(workflow) then
  return 0
end
open_workflow(workflow)
for _, name in ipairs({ 'reason', 'stale', 'failed_step' }) do
  set_field(workflow, name, false)
end
start_pass(workflow, 'retry')
save_workflows()
return 1
