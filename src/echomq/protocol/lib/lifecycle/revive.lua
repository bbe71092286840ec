-- Retry a dead job, for example for an operator or because its workflow is retried. This makes the job ready, and
-- clears its error, crashes and cancellation. The caller has removed the job from `dead`, and calls flush_lanes
-- afterwards.
--
-- If `fresh` is '1', the job gets all its attempts back. `attempts` is also the fencing token and must never decrease,
-- so the field `unspent` records how many attempts do not count against the limit.
--@use make_ready
--@use now_ms
--@use read_fields
--@use parse_counter
--@use is_undo_incomplete
local function revive(base, id, job_key, attempts, group, lane, fresh)
  local job = read_fields(job_key, 'last_error', 'steps', 'undo', 'ending', 'revivals', 'gate', 'ordered', 'cancelled')
  -- Workers begin the error with a cause, such as `expired:`, when they end a job for a reason of their own.
  local cause = string.match((job.last_error or '') .. ':', '^(%l+):')
  redis.call(
    'HDEL',
    job_key,
    'last_error',
    'died_at',
    'crashes',
    'known_crashes',
    'shutdown_kills',
    'unbatched',
    'resume',
    'cancel',
    'rate_limits'
  )
  -- The worker of the last attempt may still be running, with a current token. Keep it from failing the job again.
  redis.call('HSET', job_key, 'revived_after', attempts)
  -- A job that died while it was undoing its durable steps keeps `ending`, its original error, so that it continues
  -- with the remaining undos.
  if not is_undo_incomplete(job) then
    redis.call('HDEL', job_key, 'ending', 'ending_cancelled', 'stage')
  end
  if job.cancelled then
    redis.call('HDEL', job_key, 'cancelled')
    redis.pcall('ZREM', base .. 'dead:cancelled', id)
  end
  if fresh == '1' then
    redis.call('HDEL', job_key, 'stalled')
    redis.call('HSET', job_key, 'unspent', attempts)
  end
  -- Keep an expired or refused job from ending in the same way at its next claim.
  if cause == 'expired' then
    redis.call('HSET', job_key, 'no_expiry', 1)
  elseif cause == 'refused' then
    redis.call('HSET', job_key, 'started', attempts)
  end
  -- A durable step whose stored failure ended the job runs again once `revivals` has increased.
  if job.steps then
    redis.call('HSET', job_key, 'revivals', (parse_counter(job.revivals or '0') or 0) + 1)
  end
  make_ready(base, id, job_key, group, lane, now_ms())
  -- A job that must run in order with others gets its place among them back.
  if job.gate and job.ordered then
    --@use join_line
    join_line(base, job.gate, id)
  end
end
