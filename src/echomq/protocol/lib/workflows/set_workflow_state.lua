-- Change the state of a workflow and its entry in the index. Call save_workflows afterwards.
--@use load_workflow
local function set_workflow_state(workflow, state)
  local index_key = workflow.base .. 'workflows'
  -- ZREM first: it is allowed at maxmemory, and so is every write after the first.
  redis.call('ZREM', index_key, workflow.fields.state .. ':' .. workflow.id)
  if state ~= 'deleted' then
    redis.call('ZADD', index_key, 0, state .. ':' .. workflow.id)
  end
  set_field(workflow, 'state', state)
end
