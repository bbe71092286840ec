-- During a move between queues, put a job into the state pending, dead or scheduled. `begin_move` stores the original
-- as dead, so that no worker claims it. `accept_move` gives the copy in the target queue its state.
--
-- `job` has `id`, `key`, `state`, `due` (if scheduled), `group` and `lane`. `lane` is the ready set of the job's group,
-- from load_lane.
--
-- A script cannot roll back, so call check_sets before the first write. Call flush_lanes afterwards, which saves the
-- changes to lanes and wakes idle workers.
--@use load_wake_length
--@use make_ready
--@use wake_if_earliest
--@use defer_job
--@use read_key
local function check_sets(base)
  for _, name in ipairs({ 'pending', 'schedule', 'dead' }) do
    read_key('ZCARD', base .. name) -- type check
  end
  load_wake_length(base)
end

local function place_job(base, job)
  if job.state == 'pending' then
    make_ready(base, job.id, job.key, job.group, job.lane)
  elseif job.state == 'dead' then -- This is no new ending, so nothing is notified or counted.
    redis.call('HSET', job.key, 'state', 'dead')
    redis.call('ZADD', base .. 'dead', 0, job.id)
    --@use read_fields
    --@use is_cancelled_job
    if is_cancelled_job(read_fields(job.key, 'state', 'attempts', 'cancelled')) then
      redis.pcall('ZADD', base .. 'dead:cancelled', 0, job.id)
    end
  else
    defer_job(base, job.id, job.due)
    wake_if_earliest(base .. 'schedule', base .. 'wake', redis.call('LLEN', base .. 'wake'), job.id)
  end
end
