-- A job can die or vanish without reporting to its workflow, so `sweep_workflows` periodically starts a check of each
-- running workflow. Set the time of the next check, in the sorted set `workflows:due`. A check visits every node of the
-- graph, so the interval is 30 seconds plus 2 ms for each node (`size`).
--@use load_workflow
--@use now_ms
local function schedule_check(workflow)
  local due = now_ms() + 30000 + 2 * get_number(workflow, 'size')
  redis.call('ZADD', workflow.base .. 'workflows:due', due, workflow.id)
end
