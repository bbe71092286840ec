-- Retry a job that the caller has removed from `dead`: make it ready, and clear its error, crashes and cancellation.
--
-- With `fresh`, the job gets all its attempts back. `attempts` is the fencing token and must never decrease, so
-- `unspent` records how many do not count. `revived_after` keeps the last attempt's worker from failing the job again.
-- `no_expiry` keeps an expired job from ending that way again, and `started` does so for a refused one. A job that died
-- with undos left to run keeps `ending`, its original error, so that it continues with those.
--@use make_ready
--@use now_ms
--@use read_fields
--@use parse_counter
--@use is_undo_incomplete
local function revive(base, id, job_key, attempts, group, lane, fresh)
  local job = read_fields(job_key, 'last_error', 'steps', 'undo', 'ending', 'revivals', 'gate', 'ordered', 'cancelled')
  local cause = string.match((job.last_error or '') .. ':', '^(%l+):')
  redis.call(
    'HDEL',
    job_key,
    'last_error',
    'died_at',
    'crashes',
    'known_crashes',
    'unbatched',
    'resume',
    'cancel',
    'rate_limits'
  )
  redis.call('HSET', job_key, 'revived_after', attempts)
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
  if cause == 'expired' then
    redis.call('HSET', job_key, 'no_expiry', 1)
  elseif cause == 'refused' then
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
