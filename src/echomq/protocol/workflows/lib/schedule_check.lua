-- Set the time of the next check. It visits every node, so larger workflows are checked less often.
--@use load_workflow
--@use now_ms
local function schedule_check(workflow)
  local due = now_ms() + 30000 + 2 * get_number(workflow, 'size')
  redis.call('ZADD', workflow.base .. 'workflows:due', due, workflow.id)
end
