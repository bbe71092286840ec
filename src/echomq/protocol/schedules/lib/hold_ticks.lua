-- The server creates a schedule's jobs, so no producer has run their enqueue hooks. If the application has such hooks,
-- delay the jobs and leave a notice for each. The worker that takes it runs the hooks and makes the job ready. Returns
-- whether the jobs were delayed. Call it before any other write.
--@use call_in_chunks
--@use hold_until
--@use read_key
local function hold_ticks(base, ids, now)
  local key = base .. 'notices:ticks'
  if redis.call('EXISTS', base .. 'subscribed:ticks') == 0 or read_key('LLEN', key) >= 10000 then
    return false
  end
  read_key('ZCARD', base .. 'schedule') -- type check
  local scored = {}
  for i = 1, #ids do
    scored[2 * i - 1], scored[2 * i] = hold_until(now), ids[i]
  end
  call_in_chunks('ZADD', base .. 'schedule', scored)
  call_in_chunks('RPUSH', key, ids)
  redis.pcall('PUBLISH', base .. 'notices', '')
  return true
end
