-- suspend: End an attempt without counting it, and hold the job until a time, a signal or the end of a workflow.
--
-- Keys:
--   job       job row (hash)
--   active    active jobs by lease deadline (zset)
--   schedule  scheduled jobs by due time (zset)
--   base      the queue's key prefix
-- Args:
--   id        job id
--   token     fencing token from the claim
--   reason    `sleep`, `backoff`, `workflow` or `signal`
--   detail    the [detail of that wait](jobs.md#waits), which lists the signals and workflows that end it early
--   due       Unix time in ms at which the wait ends
--   seen      how many of the job's signals the caller has read
--   failure   the error of a step that will be retried, or empty
--   cleanup   1 if the job is already cleaning up, so that a cancellation does not end the wait
-- Reply:
--   `1`: the job is scheduled, or is ready because the wait may already be over
--   `EMQSTALE job gone`: the job does not exist
--   `EMQSTALE`: the caller does not hold the job
--   `WRONGTYPE`: a key has the wrong type
--
-- A worker calls this when a durable task has to wait, as in `ctx.sleep`, so that the job occupies no worker meanwhile.
-- The job moves to `schedule`. Its next attempt runs the task from the start and skips the steps that have finished. A
-- *signal* is a message to the job, and `backoff` is the wait before a failed step is retried.
--
-- The job becomes ready at once if `due` has passed. It also does if a cancellation, a signal or the end of a workflow
-- has arrived that the caller has not seen, because nothing would wake the job for that later. `last_error` is cleared
-- unless a step waits for its retry.
--@use load_open_attempt
--@use stale_error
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
--@use read_key

local REASONS = { sleep = true, backoff = true, workflow = true, signal = true }

local call, base = redis.call, base_key
if not REASONS[reason] then
  return redis.error_reply('ERR reason must be sleep, backoff, workflow or signal')
end
local job, _, rejection = load_open_attempt(job_key, token, 'group', 'unspent', 'cancel', 'steps', 'signals', 'wait')
if not job then
  return rejection
end
if REASONS[read_wait(job)] then -- An earlier call has already suspended this attempt.
  return stale_error()
end
local group, uncounted = job.group or nil, parse_counter(job.unspent or '0')
if not uncounted then
  return redis.error_reply(bad_counter_message(job_key, 'unspent'))
end
local due_ms, seen_count, now = parse_int('due', due, 0), parse_int('seen', seen, 0), now_ms()
-- `signals` is `<count> <bytes>` of the signals that the job has been sent. `steps` has the same form.
local signal_count = tonumber(string.match(job.signals or '', '^(%d+) %d+$')) or 0
local has_news = (job.cancel and cleanup ~= '1') or (reason == 'signal' and signal_count > seen_count)
-- The detail has a line `#<id>` for each workflow that the job waits for.
for workflow_id in string.gmatch(detail, '\n#([^\n]+)') do
  has_news = has_news or not read_key('ZSCORE', base .. 'workflows', 'running:' .. workflow_id)
end
local lane = load_destination(base, group)
load_concurrency(base, active_key)
read_key('ZCARD', schedule_key) -- type check

-- end_lease only writes if it finds the job, so it is both the last check and the first write.
if not end_lease(active_key, base, id, group, lane) then
  return stale_error()
end
if failure ~= '' then
  call('HSET', job_key, 'last_error', failure)
elseif reason ~= 'backoff' then
  call('HDEL', job_key, 'last_error')
end
-- `unspent` counts the attempts that do not count against the attempt limit. If the lease had expired, `reap` may have
-- added this attempt already, so never exceed `attempts`.
call('HSET', job_key, 'unspent', math.min(uncounted + 1, tonumber(job.attempts)), 'steps', job.steps or '0 0')
if has_news or due_ms <= now then
  set_wait(job_key, job.attempts, reason, detail)
  make_ready(base, id, job_key, group, lane, now)
else
  defer_job(base, id, due_ms, job.attempts, reason, detail)
end
flush_lanes(base)
return 1
