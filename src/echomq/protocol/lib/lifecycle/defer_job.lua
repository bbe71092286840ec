-- Make a job wait that is in no set. `token`, `reason` and `detail` are optional, and go to set_wait.
--
-- `due` is its score in `schedule`, whose type the caller has checked. A blocked job has none. It gets an infinite
-- score, so that no implementation promotes it and one ZCOUNT counts such jobs. Only its workflow releases a job that
-- waits for one, as a flow parent.
--@use set_wait
local function defer_job(base, id, due, token, reason, detail)
  local job_key = base .. 'job:' .. id
  if reason == 'workflow' then
    redis.call('HSET', job_key, 'state', 'awaiting_children')
  else
    redis.call('ZADD', base .. 'schedule', reason == 'blocked' and 'inf' or due, id)
    redis.call('HSET', job_key, 'state', 'scheduled')
  end
  if reason then
    set_wait(job_key, token, reason, detail)
  end
end
