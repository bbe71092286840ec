-- wake: Pass a wake-up on to another worker when the caller stops waiting for jobs.
--
-- Keys:
--   wake       wake-up tokens (list)
--   ring       serviceable lanes in turn order (list)
--   pending    ready jobs without a lane (zset)
--   base       the queue's key prefix
-- Args:
--   worth      number of wake-ups, 1 to 1000
--   [watcher]  unique name of the calling worker, or empty
-- Reply:
--   `1`: a token was pushed
--   `0`: a token is already queued, or there is nothing to do
--
-- If the caller is the watcher, it gives up that role, and another worker is woken to take over if anything can become
-- due. Any other caller that gives its name may have scheduled jobs that only it knows of, so those count as work.
-- DEL comes first so that this works at maxmemory.
--@use parse_int
--@use or_raise
--@use try_read

local call = redis.call
local wakeups = math.min(parse_int('worth', worth, 1), 1000)
local watch_key = base_key .. 'watch'
local watching = watcher and watcher ~= '' and or_raise(try_read('GET', watch_key))
local idle = or_raise(try_read('LLEN', wake_key)) == 0
local has_work = or_raise(try_read('LLEN', ring_key)) > 0 or or_raise(try_read('ZCARD', pending_key)) > 0

local is_watcher = watching and string.match(watching, '^(%S+) ') == watcher
if is_watcher and idle and not has_work then
  local timers = or_raise(try_read('ZCARD', base_key .. 'schedule')) + or_raise(try_read('ZCARD', base_key .. 'active'))
  local repeats = (try_read('ZCARD', base_key .. 'schedules') or 0) + (try_read('ZCARD', base_key .. 'repeat') or 0)
  has_work = timers + repeats + (try_read('ZCARD', base_key .. 'throttled') or 0) > 0
  wakeups = 1
elseif watcher and watcher ~= '' and idle and not has_work then
  has_work, wakeups = or_raise(try_read('ZCARD', base_key .. 'schedule')) > 0, 1
end

if is_watcher then
  call('DEL', watch_key)
end
if not (idle and has_work) then
  return 0
end
call('DEL', wake_key)
call('LPUSH', wake_key, string.format('%.0f', wakeups))
return 1
