-- The server creates a schedule's jobs, so no producer has run their enqueue hooks. If the application has such hooks,
-- delay the jobs and leave a notice for each. The worker that takes it runs the hooks and makes the job ready. Returns
-- whether the jobs were delayed. It can be a script's first write.
--@use try_read
--@use call_in_chunks
--@use hold_until
local function hold_ticks(base, ids, now)
  local key = base .. 'notices:ticks'
  if
    redis.call('EXISTS', base .. 'subscribed:ticks') == 0
    or not try_read('ZCARD', base .. 'schedule')
    or (try_read('LLEN', key) or math.huge) >= 10000
  then
    return false
  end
  local scored = {}
  for i = 1, #ids do
    scored[2 * i - 1], scored[2 * i] = hold_until(now), ids[i]
  end
  call_in_chunks('ZADD', base .. 'schedule', scored)
  call_in_chunks('RPUSH', key, ids)
  redis.pcall('PUBLISH', base .. 'notices', '')
  return true
end
