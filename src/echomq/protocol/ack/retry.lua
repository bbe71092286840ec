-- retry: Acknowledge a failed attempt: schedule a retry, or dead-letter the job if no attempts are left.
--
-- Keys:
--   active        active jobs by lease deadline (zset)
--   schedule      scheduled jobs by due time (zset)
--   dead          dead jobs (zset)
--   job           job row (hash)
-- Args:
--   id            job id
--   token         fencing token from the claim
--   delay_ms      time until the retry
--   max_attempts  attempt limit if the job has none, or 0 to dead-letter it regardless
--   reason        error message, stored as `last_error`
--   base          the queue's key prefix
--   [crashed]     1 if the attempt crashed the process that ran it
-- Reply:
--   `"scheduled"`: the job will be retried
--   `"dead"`: the job was dead-lettered
--   `EMQSTALE job gone`: the job does not exist
--   `EMQSTALE`: the caller does not hold the job
--   `WRONGTYPE`: a key has the wrong type
--
-- Repeating the final call returns EMQSTALE, so a failure is counted and reported to a flow parent only once.
--@use is_wrong_type
--@use stale_error
--@use corrupt_row_error
--@use parse_int
--@use parse_counter
--@use now_ms
--@use attempts_exhausted
--@use load_counter
--@use load_concurrency
--@use ack_error

local row = redis.pcall('HMGET', job_key, 'attempts', 'group', 'parent', 'parent_queue', 'parent_policy',
  'max_attempts', 'unspent', 'watchers', 'crashes')
if row.err and is_wrong_type(row) then
  return corrupt_row_error(id)
end
local attempts, group = row[1], row[2]
if not attempts then
  return redis.error_reply('EMQSTALE job gone')
end
if attempts ~= token or token == '0' then
  return stale_error()
end
local delay = parse_int('delay_ms', delay_ms, 0)
local attempt_limit = parse_int('max_attempts', max_attempts, 0)
local now = now_ms()

local is_dead, corruption, _ = attempt_limit == 0, nil, nil
if not is_dead then
  is_dead, corruption = attempts_exhausted(job_key, attempts, row[7], row[6], attempt_limit)
end
if is_dead then
  redis.call('ZCARD', dead_key) -- type check
  _, corruption = load_counter(base .. 'metrics:failed', 'count')
elseif not corruption then
  redis.call('ZCARD', schedule_key) -- type check
end
corruption = corruption or load_concurrency(base, active_key)

local function move()
  if is_dead then
    redis.call('HSET', job_key, 'last_error', reason, 'state', 'dead', 'died_at', now)
    redis.call('ZADD', dead_key, 0, id)
    redis.call('HINCRBY', base .. 'metrics:failed', 'count', 1)
    return 'dead'
  end
  redis.call('HSET', job_key, 'last_error', reason, 'state', 'scheduled')
  if crashed == '1' then
    redis.call('HSET', job_key, 'crashes', (parse_counter(row[9] or '0') or 0) + 1)
  end
  redis.call('ZADD', schedule_key, now + delay, id)
  return 'scheduled'
end

-- Fast path: no lane, concurrency limit or notification. It returns before the fragments below are created.
if not group and not (is_dead and (row[3] or row[8])) and not changes.capacity then
  if corruption then
    return ack_error(corruption, active_key, base, id)
  end
  -- ZREM is both the last check and the first write, and is allowed at maxmemory.
  if redis.call('ZREM', active_key, id) == 0 and redis.call('ZREM', base .. 'pending', id) == 0 then
    return stale_error()
  end
  return move()
end

--@use or_raise
--@use load_lane
--@use end_lease
--@use flush_lanes
--@use notify_watchers

local lane = group and or_raise(load_lane(base, group))
local parent, notify_parent
if is_dead and row[3] and not corruption then
  --@use load_parent
  --@use child_died
  parent, corruption = load_parent(base, row[3], row[4])
  notify_parent = function()
    child_died(base, parent, id, row[5] == 'id' and 'id' or 'fp', reason, now)
  end
end
if corruption then
  return ack_error(corruption, active_key, base, id, lane)
end
-- end_lease only writes if it finds the job, so it is both the last check and the first write.
if not end_lease(active_key, base, id, group, lane) then
  return stale_error()
end
local reply = move()
if parent then
  notify_parent()
end
if is_dead and row[8] then
  redis.call('HDEL', job_key, 'watchers')
  notify_watchers(base, row[8], 'dead', id, attempts, nil, reason)
end
flush_lanes(base)
return reply
