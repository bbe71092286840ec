-- The server creates a schedule's jobs, so no producer has run the application's enqueue hooks for them. Workers that
-- have such hooks keep the key `subscribed:ticks` alive. While that key exists, this function delays the new jobs by 30
-- seconds and lists their ids in `notices:ticks`. A worker takes each id, runs the hooks and makes the job ready. If
-- the list already has 10,000 ids, the jobs are not delayed.
--
-- Returns whether the jobs were delayed. enqueue_occurrences calls this before any other write, because the type checks
-- can fail.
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
