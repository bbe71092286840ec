-- Set when a running workflow is next checked for jobs that died or vanished without reporting to it. That visits every
-- node, so larger workflows are checked less often.
--@use load_workflow
--@use now_ms
local function schedule_check(workflow)
  local due = now_ms() + 30000 + 2 * get_number(workflow, 'size')
  redis.call('ZADD', workflow.base .. 'workflows:due', due, workflow.id)
end
