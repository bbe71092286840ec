-- Change the state of a workflow from load_workflow. The sorted set `workflows` has a member `<state>:<id>` for listing
-- workflows by state, which is replaced at once. The workflow's own hash only changes when the caller runs
-- save_workflows.
--@use load_workflow
local function set_workflow_state(workflow, state)
  local index_key = workflow.base .. 'workflows'
  -- Delete first. At maxmemory, the server only checks a script's first write, and it allows deletions.
  redis.call('ZREM', index_key, workflow.fields.state .. ':' .. workflow.id)
  if state ~= 'deleted' then
    redis.call('ZADD', index_key, 0, state .. ':' .. workflow.id)
  end
  set_field(workflow, 'state', state)
end
