-- Put a job into `schedule` after the caller has removed it from its previous set. The optional `token`, `reason` and
-- `detail` record why it waits (see set_wait).
--
-- `due` is its score. The caller has checked the key's type. A job that a gate blocks gets an infinite score instead,
-- so that it never becomes due and one ZCOUNT counts such jobs.
--@use set_wait
local function defer_job(base, id, due, token, reason, detail)
  local job_key = base .. 'job:' .. id
  redis.call('ZADD', base .. 'schedule', reason == 'blocked' and 'inf' or due, id)
  redis.call('HSET', job_key, 'state', 'scheduled')
  if reason then
    set_wait(job_key, token, reason, detail)
  end
end
