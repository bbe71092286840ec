-- reap_expired makes jobs with expired leases ready again, or dead-letters them if no attempts are left.
--
-- `only_group` restricts it to one lane. Returns the number of ids removed from `active`, and the recovered, dead and
-- ghost ids. Jobs with corrupt keys go to `dead`, and still free their lane slot if its counter is valid.
--
-- With `crash_limit`, expiries are also counted in the field `crashes`, and a job that reaches the limit is dead.
--
-- A claim that is still marked as `prefetched` may never have started, and counts neither as an attempt nor as a crash.
--@use is_wrong_type
--@use now_ms
--@use attempts_exhausted
--@use parse_counter
--@use load_counter
--@use load_lane
--@use load_parent
--@use load_concurrency
--@use adjust_in_flight
--@use make_ready
--@use child_died
--@use notify_watchers
--@use mark_corrupt
--@use call_in_chunks
--@use flush_lanes
local function plan_recovery(base, id, row, default_limit, crash_limit)
  local job_key, group = base .. 'job:' .. id, row[2] or nil
  local job = { id = id, key = job_key, group = group }
  local exhausted, corruption = attempts_exhausted(job_key, row[1], row[4], row[3], default_limit)
  if row[9] == row[1] and not corruption then
    exhausted, job.uncounted = false, parse_counter(row[4] or '0') + 1
  elseif crash_limit and not corruption then
    job.crashes = (parse_counter(row[8] or '0') or 0) + 1
    job.at_crash_limit = not exhausted and job.crashes >= crash_limit
    exhausted = exhausted or job.at_crash_limit
  end
  if group then
    local key_err
    job.lane, key_err = load_lane(base, group)
    corruption = corruption or key_err
  end
  if exhausted and not corruption and row[5] then
    job.parent, corruption = load_parent(base, row[5], row[6])
  end
  job.corruption, job.attempts, job.policy = corruption, row[1], row[7] == 'id' and 'id' or 'fp'
  job.is_dead = corruption ~= nil or exhausted
  return job
end

local function bury(base, job, now, count_failure)
  local cause = job.at_crash_limit and 'the crash limit is reached' or 'no attempt is left'
  local reason = 'lease lapsed on attempt ' .. job.attempts .. ', and ' .. cause
  redis.call('HSET', job.key, 'last_error', reason, 'state', 'dead', 'died_at', now)
  if count_failure then
    redis.call('HINCRBY', base .. 'metrics:failed', 'count', 1)
  end
  if job.parent then
    child_died(base, job.parent, job.id, job.policy, reason, now)
  end
  -- Read the watchers now, because the same batch may already have failed this job as a flow parent.
  local watchers = redis.call('HGET', job.key, 'watchers')
  if watchers then
    redis.call('HDEL', job.key, 'watchers')
    notify_watchers(base, watchers, 'dead', job.id, job.attempts, nil, reason)
  end
end

local function reap_expired(base, active_key, max_count, default_limit, only_group, crash_limit)
  local now, row_prefix, dead_key = now_ms(), base .. 'job:', base .. 'dead'
  local expired = redis.call('ZRANGE', active_key, '-inf', now, 'BYSCORE', 'LIMIT', 0, max_count)
  local to_remove, jobs, recovered, dead, ghosts = {}, {}, {}, {}, {}
  local to_flat = false
  for i = 1, #expired do
    local id = expired[i]
    local row = redis.pcall('HMGET', row_prefix .. id, 'attempts', 'group', 'max_attempts', 'unspent', 'parent',
      'parent_queue', 'parent_policy', 'crashes', 'prefetched')
    local corrupt = row.err and is_wrong_type(row)
    if not only_group or (row[1] and row[2] == only_group) then
      to_remove[#to_remove + 1] = id
      if corrupt then
        dead[#dead + 1] = id
      elseif not row[1] then
        ghosts[#ghosts + 1] = id
      else
        local job = plan_recovery(base, id, row, default_limit, crash_limit)
        jobs[#jobs + 1] = job
        if job.is_dead then
          dead[#dead + 1] = id
        else
          recovered[#recovered + 1] = id
          to_flat = to_flat or not job.group
        end
      end
    end
  end
  if to_flat then
    redis.call('ZCARD', base .. 'pending') -- type check
  end
  local metric_err
  if #dead > 0 then
    redis.call('ZCARD', dead_key) -- type check
    metric_err = select(2, load_counter(base .. 'metrics:failed', 'count'))
  end
  load_concurrency(base, active_key)

  -- ZREM first: it is allowed at maxmemory, and so is every write after the first.
  call_in_chunks('ZREM', active_key, to_remove)
  for i = 1, #dead do
    redis.call('ZADD', dead_key, 0, dead[i])
  end
  for i = 1, #jobs do
    local job = jobs[i]
    if job.group then
      adjust_in_flight(job.lane, -1)
    end
    if job.corruption then
      mark_corrupt(job.key, job.corruption, now)
    elseif job.is_dead then
      bury(base, job, now, not metric_err)
    else
      make_ready(base, job.id, job.key, job.group, job.lane)
      if job.uncounted then
        redis.call('HSET', job.key, 'unspent', job.uncounted)
      elseif job.crashes then
        redis.call('HSET', job.key, 'crashes', job.crashes)
      end
    end
  end
  changes.ended = #to_remove
  flush_lanes(base)
  return #to_remove, recovered, dead, ghosts
end
