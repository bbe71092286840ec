-- release: Return an active job to its ready set without counting the attempt.
--
-- Keys:
--   active     active jobs by lease deadline (zset)
--   job        job row (hash)
--   base       the queue's key prefix
-- Args:
--   id           job id
--   token        fencing token from the claim
--   [unstarted]  1 if the handler never started
--   [crashed]    1 if it was one of several jobs that were running when their process crashed; increments `crashes`
--   [held_ms]    time since the claim, to return the rate limit tokens of a job that never started
-- Reply:
--   `["released"]`: the job is ready
--   `["stale"]`: wrong token, or the job is not active
--   `["gone"]`: the job does not exist
--   `WRONGTYPE`: a key has the wrong type
--
-- `attempts` is the fencing token and cannot decrease, so `unspent` is incremented instead.
--@use is_wrong_type
--@use corrupt_row_error
--@use or_raise
--@use parse_counter
--@use bad_counter_message
--@use load_destination
--@use load_concurrency
--@use adjust_in_flight
--@use make_ready
--@use flush_lanes
--@use parse_int
--@use try_read
--@use load_queue_throttle
--@use return_token

local row = redis.pcall('HMGET', job_key, 'attempts', 'group', 'unspent', 'unstarted_claims', 'crashes')
if row.err and is_wrong_type(row) then
  return corrupt_row_error(id)
end
local attempts, group = row[1], row[2]
if not attempts then
  return { 'gone' }
end
if attempts ~= token or token == '0' then
  return { 'stale' }
end
local uncounted = parse_counter(row[3] or '0')
if not uncounted then
  return redis.error_reply(bad_counter_message(job_key, 'unspent'))
end
local lane = load_destination(base_key, group)
local held = held_ms and parse_int('held_ms', held_ms, 0)
local throttle = held and load_queue_throttle(base_key, try_read('HGET', base_key .. 'meta', 'rate'))
or_raise(nil, load_concurrency(base_key, active_key))

-- ZREM is both the last check and the first write, and is allowed at maxmemory.
if redis.call('ZREM', active_key, id) == 0 then
  return { 'stale' }
end
changes.ended = 1
if group then
  adjust_in_flight(lane, -1)
end
redis.call('HSET', job_key, 'unspent', uncounted + 1)
if unstarted == '1' then
  redis.call('HSET', job_key, 'unstarted_claims', string.format('%.0f', (parse_counter(row[4] or '0') or 0) + 1))
end
if crashed == '1' then
  redis.call('HSET', job_key, 'crashes', (parse_counter(row[5] or '0') or 0) + 1)
end
if throttle then
  return_token(throttle, held)
  throttle.save()
end
if held and lane then
  return_token(lane.throttle, held)
end
make_ready(base_key, id, job_key, group, lane)
flush_lanes(base_key)
return { 'released' }
