-- Delete a workflow that is not running. With up to 100 nodes, `is_freed` has save_workflows delete its hash at once.
-- Deleting a larger one would block the server, so later pumps empty it node by node first.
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
