-- wake: Pass a wake-up on to another worker when the caller stops waiting for jobs.
--
-- Keys:
--   wake       wake-ups, on which idle workers block (list)
--   ring       lanes that can start a job, in turn order (list)
--   pending    ready jobs without a lane (zset)
--   base       the queue's key prefix
-- Args:
--   wakeups       number of workers to wake, 1 to 1000
--   [timekeeper]  unique name of the calling worker, or empty
-- Reply:
--   `1`: a wake-up was pushed
--   `0`: a wake-up is already queued, or there is nothing to do
--
-- Idle workers block on the list `wake`. One of them, the *timekeeper*, also ends its wait when the next job is due,
-- and the key `watch` holds its name. If the caller is the timekeeper, it gives up that role, and another worker is
-- woken to take over if anything can become due. Any other caller that gives its name may have just scheduled a job,
-- whose due time no other worker knows, so one is woken for that too. While a lane is throttled, a wake-up is always
-- passed on, because it may be the one that hands over the lane's opening time.
--
-- DEL comes first so that this works at maxmemory.
--@use parse_int
--@use read_key

local call = redis.call
local count = math.min(parse_int('wakeups', wakeups, 1), 1000)
local watch_key = base_key .. 'watch'
local watching = timekeeper and timekeeper ~= '' and read_key('GET', watch_key)
local idle = read_key('LLEN', wake_key) == 0
local has_work = read_key('LLEN', ring_key) > 0 or read_key('ZCARD', pending_key) > 0

local is_timekeeper = watching and string.match(watching, '^(%S+) ') == timekeeper
if idle and not has_work then
  local timers = read_key('ZCARD', base_key .. 'throttled')
  if timekeeper and timekeeper ~= '' then
    timers = timers + read_key('ZCARD', base_key .. 'schedule')
  end
  if is_timekeeper then
    timers = timers
      + read_key('ZCARD', base_key .. 'active')
      + read_key('ZCARD', base_key .. 'schedules')
      + read_key('ZCARD', base_key .. 'repeat')
  end
  has_work, count = timers > 0, 1
end

if is_timekeeper then
  call('DEL', watch_key)
end
if not (idle and has_work) then
  return 0
end
call('DEL', wake_key)
call('LPUSH', wake_key, string.format('%.0f', count))
return 1
