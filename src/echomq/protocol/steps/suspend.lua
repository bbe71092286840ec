-- suspend: End an attempt without counting it, and hold the job until a time or a signal.
--
-- Keys:
--   job       job row (hash)
--   active    active jobs by lease deadline (zset)
--   schedule  scheduled jobs by due time (zset)
--   base      the queue's key prefix
-- Args:
--   id        job id
--   token     fencing token from the claim
--   step      the name of the step that waits
--   due       Unix time in ms at which the wait ends
--   signals   the names of the signals that end it earlier, each after a line feed
--   seen      how many of the job's signals the caller has read
-- Reply:
--   `1`: the job is scheduled, or is ready because the wait may already be over
--   `EMQSTALE job gone`: the job does not exist
--   `EMQSTALE`: the caller does not hold the job
--   `WRONGTYPE`: a key has the wrong type
--
-- The job is ready at once if it is due, was asked to cancel, or waits for signals and has more than `seen`.
-- `last_error` is cleared, because the job is not waiting for a retry.
--@use load_attempt
--@use stale_error
--@use or_raise
--@use parse_int
--@use parse_counter
--@use bad_counter_message
--@use now_ms
--@use load_destination
--@use load_concurrency
--@use end_lease
--@use make_ready
--@use flush_lanes
--@use read_wait
--@use set_wait
--@use defer_job

local call, base = redis.call, base_key
local job, _, rejection = load_attempt(job_key, token, 'group', 'unspent', 'cancel', 'signals', 'wait')
if not job then
  return rejection
end
local last_wait = read_wait(job)
if last_wait == 'sleep' or last_wait == 'signal' then -- This attempt has already ended.
  return stale_error()
end
local group, uncounted = job.group or nil, parse_counter(job.unspent or '0')
if not uncounted then
  return redis.error_reply(bad_counter_message(job_key, 'unspent'))
end
local due_ms, seen_count, now = parse_int('due', due, 0), parse_int('seen', seen, 0), now_ms()
local has_news = signals ~= '' and (tonumber(string.match(job.signals or '', '^(%d+) %d+$')) or 0) > seen_count
local lane = load_destination(base, group)
or_raise(nil, load_concurrency(base, active_key))
call('ZCARD', schedule_key) -- type check

-- end_lease only writes if it finds the job, so it is both the last check and the first write.
if not end_lease(active_key, base, id, group, lane) then
  return stale_error()
end
call('HDEL', job_key, 'last_error')
call('HSET', job_key, 'unspent', uncounted + 1)
local reason = signals == '' and 'sleep' or 'signal'
if job.cancel or has_news or due_ms <= now then
  set_wait(job_key, token, reason, step .. signals)
  make_ready(base, id, job_key, group, lane, now)
else
  defer_job(base, id, due_ms, token, reason, step .. signals)
end
flush_lanes(base)
return 1
