-- Delete a workflow that is not running, on request or because it is old. `workflow` comes from load_workflow, and the
-- caller runs save_workflows afterwards. A draft, which was stored but never started, has no result to delete.
--
-- One hash holds all nodes of the workflow. With up to 100 nodes, `is_freed` makes save_workflows delete that hash at
-- once. Deleting a larger hash would block the server, so later calls of `pump` first empty it node by node, in the
-- pass 'free'.
--@use load_workflow
--@use set_workflow_state
local function discard_workflow(workflow)
  local was_committed = workflow.fields.state ~= 'draft'
  set_workflow_state(workflow, 'deleted')
  redis.call('ZREM', workflow.base .. 'workflows:due', workflow.id)
  if was_committed then
    redis.call('DEL', workflow.base .. 'job:' .. workflow.id .. ':result')
  end
  workflow.is_freed = get_number(workflow, 'size') <= 100
  start_pass(workflow, 'free')
end
