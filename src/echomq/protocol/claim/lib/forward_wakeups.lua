-- Wake more workers after a claim that has left jobs behind. Idle workers block on the list `wake`, whose entries say
-- how many jobs there are to claim. A worker that has popped `10` and claimed 4 passes on the other 6. It pushes them
-- as two halves, so that workers wake exponentially while the list stays short.
--
-- `wakeups` is the popped entry, if any, and an invalid one counts as 1. It is `beat` if the worker's wait timed out.
-- The rest is then estimated: the flat set, one job per lane on the ring, and `plan.count_lane_jobs()` more in the
-- lanes just served.
--@use parse_counter
local function forward_wakeups(base, wakeups, plan)
  local wake_key, claimed = base .. 'wake', #plan.jobs
  if plan.has_reopened and claimed > 0 then
    wakeups = 'beat' -- No wake-up has counted the jobs of those lanes.
  end
  if not wakeups or redis.call('LLEN', wake_key) > 0 then
    return
  end
  local rest
  if wakeups == 'beat' then
    local left = redis.call('ZCARD', base .. 'pending') + redis.call('LLEN', base .. 'ring')
    rest = claimed > 0 and math.min(left + (plan.count_lane_jobs and plan.count_lane_jobs() or 0), 1000) or 0
  else
    local parsed = parse_counter(wakeups)
    rest = (parsed and parsed >= 1 and parsed <= 1000000 and parsed or 1) - math.max(claimed, 1)
  end
  if rest <= 0 then
    return
  end
  local half = math.floor(rest / 2)
  redis.call('LPUSH', wake_key, rest - half)
  if half > 0 then
    redis.call('LPUSH', wake_key, half)
  end
end
