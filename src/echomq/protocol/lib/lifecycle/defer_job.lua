-- Make a job wait until the time `due`, by putting it into the sorted set `schedule`. Retries, snoozes and sleeps all
-- use this. The caller has removed the job from its previous set, and has checked the type of `schedule`.
--
-- The optional `token` (the attempt's number), `reason` and `detail` record why the job waits (see set_wait).
-- `duration` is the delay from which `due` was computed, if any, and lets `rewind_times` correct `due` if the clock
-- goes back. Further arguments are fields and values to store in the job's hash.
--
-- The reason 'blocked' means that the job waits for room under its task's limit. Such a job gets an infinite score
-- instead of `due`, so that it never becomes due and one ZCOUNT counts all blocked jobs.
--@use format_delay
--@use set_wait
local function defer_job(base, id, due, token, reason, detail, duration, ...)
  local job_key = base .. 'job:' .. id
  redis.call('ZADD', base .. 'schedule', reason == 'blocked' and 'inf' or due, id)
  if duration then
    redis.call('HSET', job_key, 'state', 'scheduled', 'delays', format_delay(duration, due), ...)
  else
    redis.call('HSET', job_key, 'state', 'scheduled', ...)
  end
  if reason then
    set_wait(job_key, token, reason, detail)
  end
end
