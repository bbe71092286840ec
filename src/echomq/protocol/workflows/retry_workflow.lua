-- retry_workflow: Restart a failed or cancelled workflow. Later `pump` calls rerun the nodes that did not complete.
--
-- Keys:
--   base  the queue's key prefix
-- Args:
--   id    workflow id
-- Reply:
--   `1`: the workflow is running again
--   `0`: the workflow does not exist, is running or has completed
--
-- A workflow is a graph of jobs (*nodes*). This call only marks the workflow as running, clears what is left of its
-- failure or cancellation, and plans a pass over its nodes. Workers carry out that pass with `pump`. Completed nodes
-- keep their results. The reply is also 0 if a job has taken the workflow's id.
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
