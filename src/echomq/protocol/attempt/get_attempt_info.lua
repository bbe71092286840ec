-- get_attempt_info: Read the state that earlier attempts left behind, for up to 1000 jobs.
--
-- Keys:
--   base  the queue's key prefix
-- Args:
--   {id}  job id
-- Reply:
--   `[entry, ...]`: `[unspent, checkpoint, cancel, unknown, started, unstarted_claims, crashes, failures]` or a status
--
-- A claim only returns a job's payload and token. If the token shows that the job has been claimed before, the worker
-- calls this before it runs the job, for example to get its checkpoint or learn that it was cancelled. The values come
-- from the [job's row](jobs.md#the-row), and `AttemptInfo` describes each of them. `unspent` counts the attempts that
-- the attempt limit ignores, and `unstarted_claims` the claims whose handler never started.
--
-- The status is "gone" for a missing job, or "broken" for a corrupt row. `checkpoint`, `cancel` and `failures` may be
-- null; missing counters are "0". `unknown` is how often in a row workers have deferred the job because they lack its
-- task. It is "0" unless the previous attempt was deferred for that reason.
--
-- The fields `max_attempts`, `unbatched`, `steps`, `output`, `ending`, `known_crashes`, `rate_limits`, `lost`,
-- `ending_cancelled`, `last_error`, `no_expiry` and `progress` follow, up to the last one that the job has. `no_expiry`
-- is also "1" while the job has outstanding undos.
--
-- The reply stops after 4 MiB of checkpoints and failures, with at least one entry; request the rest again.
--@use parse_counter
--@use map_rows
--@use read_wait
--@use format_int
--@use can_expire

-- Return a stored counter, or "0" if it is missing or malformed.
local function count(text)
  return text and parse_counter(text) and text or '0'
end

-- The row's `wait` says why an attempt postponed the job. The caller's claim has already raised `attempts`, so ask for
-- the attempt before. For an unknown task, the detail is `<count>` or `<count> <cause>`.
local function unknown_deferrals(job)
  local reason, times = read_wait(job, format_int((parse_counter(job.attempts) or 0) - 1))
  return count(reason == 'unknown' and (string.match(times, '^%d+$') or string.match(times, '^(%d+) %l')))
end

local fields = {
  'attempts',
  'unspent',
  'checkpoint',
  'cancel',
  'wait',
  'started',
  'unstarted_claims',
  'crashes',
  'failures',
  'max_attempts',
  'unbatched',
  'steps',
  'output',
  'ending',
  'known_crashes',
  'rate_limits',
  'lost',
  'ending_cancelled',
  'last_error',
  'no_expiry',
  'undo',
  'progress',
}

return map_rows('get_attempt_info', base_key, more_args_at, fields, function(job)
  local deferrals, no_expiry = unknown_deferrals(job), not can_expire(job) and '1'
  local entry = {
    count(job.unspent),
    job.checkpoint,
    job.cancel,
    deferrals,
    count(job.started),
    count(job.unstarted_claims),
    count(job.crashes),
    job.failures,
    -- The rest are false if unset, and are then dropped from the end.
    job.max_attempts and count(job.max_attempts),
    job.unbatched,
    job.steps,
    job.output,
    job.ending,
    job.known_crashes and count(job.known_crashes),
    job.rate_limits and count(job.rate_limits),
    job.lost,
    job.ending_cancelled,
    job.last_error,
    no_expiry,
    job.progress,
  }
  while #entry > 8 and not entry[#entry] do
    entry[#entry] = nil
  end
  local error_bytes = #(job.failures or '') + #(job.ending or '') + #(job.last_error or '')
  return entry, #(job.checkpoint or '') + #(job.output or '') + #(job.progress or '') + error_bytes
end)
