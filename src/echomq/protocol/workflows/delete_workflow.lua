-- delete_workflow: Delete a finished workflow and its results.
--
-- Keys:
--   base  the queue's key prefix
-- Args:
--   id    workflow id
-- Reply:
--   `1`: deleted
--   `0`: the workflow does not exist or has not finished
--
-- The pump frees the memory of a workflow with more than 100 nodes. Dead jobs stay in their queues.
--@use load_workflow
--@use check_workflow_keys
--@use discard_workflow

local workflow = load_workflow(base_key, id)
check_workflow_keys(base_key)
local state = workflow and workflow.fields.state
if state ~= 'completed' and state ~= 'failed' and state ~= 'cancelled' then
  return 0
end
discard_workflow(workflow)
save_workflows()
return 1
