-- Make a job ready after removing it from `dead`, and clear its error, its crash count and any cancellation request.
--
-- With `fresh`, all earlier attempts become uncounted. `attempts` is the fencing token and must never decrease.
-- `revived_after` fences off the last attempt; see load_open_attempt.
-- Setting `started` keeps a job that expired or was refused from ending that way again.
-- A job with steps counts its `revivals`, and one whose undos are incomplete continues with those.
--@use make_ready
--@use now_ms
--@use read_fields
--@use parse_counter
local function revive(base, id, job_key, attempts, group, lane, fresh)
  local job = read_fields(job_key, 'last_error', 'steps', 'undo', 'ending', 'revivals', 'gate', 'ordered')
  local cause = string.match((job.last_error or '') .. ':', '^(%l+):')
  redis.call('HDEL', job_key, 'last_error', 'died_at', 'crashes', 'known_crashes', 'unbatched', 'resume', 'cancel')
  redis.call('HSET', job_key, 'revived_after', attempts)
  if not (job.ending and job.undo) then
    redis.call('HDEL', job_key, 'ending', 'stage')
  end
  if fresh == '1' then
    redis.call('HDEL', job_key, 'stalled')
    redis.call('HSET', job_key, 'unspent', attempts)
  end
  if cause == 'expired' or cause == 'refused' then
    redis.call('HSET', job_key, 'started', attempts)
  end
  if job.steps then
    redis.call('HSET', job_key, 'revivals', (parse_counter(job.revivals or '0') or 0) + 1)
  end
  make_ready(base, id, job_key, group, lane, now_ms())
  if job.gate and job.ordered then
    --@use join_line
    join_line(base, job.gate, id)
  end
end
