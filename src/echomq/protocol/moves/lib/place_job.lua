-- Put a job that is in no set back into its state. `job` has `id`, `key`, `state`, `due`, `group` and `lane`.
--
-- Call check_sets before the first write. Requires flush_lanes.
--@use or_raise
--@use load_wake_length
--@use make_ready
--@use wake_if_earliest
local function check_sets(base)
  for _, name in ipairs({ 'pending', 'schedule', 'dead' }) do
    redis.call('ZCARD', base .. name) -- type check
  end
  or_raise(load_wake_length(base))
end

local function place_job(base, job)
  if job.state == 'pending' then
    make_ready(base, job.id, job.key, job.group, job.lane)
    return
  end
  redis.call('HSET', job.key, 'state', job.state)
  if job.state == 'dead' then
    redis.call('ZADD', base .. 'dead', 0, job.id)
  else
    redis.call('ZADD', base .. 'schedule', job.due, job.id)
    wake_if_earliest(base .. 'schedule', base .. 'wake', redis.call('LLEN', base .. 'wake'), job.id)
  end
end
