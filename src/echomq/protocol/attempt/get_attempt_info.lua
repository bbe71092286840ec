-- get_attempt_info: Read the state that earlier attempts left behind, for up to 1000 jobs.
--
-- Keys:
--   base  the queue's key prefix
-- Args:
--   {id}  job id
-- Reply:
--   `[entry, ...]`: `[unspent, checkpoint, cancel, unknown, started, unstarted_claims, crashes, failures]` or a status
--
-- A worker calls this before it runs jobs that have been claimed before. The values come from the
-- [job's row](jobs.md#the-row), and `AttemptInfo` describes each of them.
--
-- The status is "gone" or "broken". `checkpoint`, `cancel` and `failures` may be null; missing counters are "0".
-- `unknown` is also "0" unless the previous attempt was deferred for an unknown task.
--
-- The fields `max_attempts`, `unbatched`, `steps`, `output`, `ending`, `known_crashes`, `rate_limits`, `lost`,
-- `ending_cancelled`, `last_error` and `no_expiry` follow, up to the last one that the job has. `no_expiry` is also "1"
-- while the job has outstanding undos.
--
-- The reply stops after 4 MiB of checkpoints and failures, with at least one entry; request the rest again.
--@use parse_counter
--@use map_rows
--@use read_wait
--@use format_int
--@use can_expire

local function count(text)
  return text and parse_counter(text) and text or '0'
end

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
  }
  while #entry > 8 and not entry[#entry] do
    entry[#entry] = nil
  end
  local error_bytes = #(job.failures or '') + #(job.ending or '') + #(job.last_error or '')
  return entry, #(job.checkpoint or '') + #(job.output or '') + error_bytes
end)
