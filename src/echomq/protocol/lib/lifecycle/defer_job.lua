-- Make a job wait after it has left its set. `token`, `reason` and `detail` are optional, and go to set_wait.
--
-- `due` is its score in `schedule`, whose type the caller has checked. A blocked job has none. It gets an infinite
-- score, so that no implementation promotes it and one ZCOUNT counts such jobs.
--@use set_wait
local function defer_job(base, id, due, token, reason, detail)
  local job_key = base .. 'job:' .. id
  redis.call('ZADD', base .. 'schedule', reason == 'blocked' and 'inf' or due, id)
  redis.call('HSET', job_key, 'state', 'scheduled')
  if reason then
    set_wait(job_key, token, reason, detail)
  end
end
