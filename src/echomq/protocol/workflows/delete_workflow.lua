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
-- A workflow is a graph of jobs (*nodes*), stored in one hash. If it has more than 100 nodes, it is only marked as
-- deleted here, and the workers' later `pump` calls free its memory in batches. The workflow's dead jobs stay in their
-- queues.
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
