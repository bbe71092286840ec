-- Delete a workflow that is not running. Deleting a large hash would block the server, so the pump empties it first.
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
