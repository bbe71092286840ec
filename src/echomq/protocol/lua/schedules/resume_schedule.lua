-- resume_schedule: let a paused schedule go on with its first tick after now (ours, docs/wire.md).
--
-- keys   record      record of the schedule (hash)
--        schedules   names of schedules by their next run (zset)
--        wake        wake-ups for parked workers (list)
-- args   name
--        after_ms   what the caller took for now; empty for a period
--        next_ms    the first tick of the cron text after after_ms; empty for a period
-- reply  ["resumed", next as decimal text]   ["gone"]   ["now", now as decimal text] the two instants do not hold
--
-- One that is not paused and has a next run stays as it is.
--@use need
--@use now_ms
--@use look_schedule
--@use first_tick
--@use holds_now
--@use instant
--@use wake_watcher

local now = now_ms()
local tick = holds_now(after_ms, next_ms, now)
local record = need(look_schedule(record_key))
local score = redis.call('ZSCORE', schedules_key, name)
local lying = redis.call('LLEN', wake_key)
if not record then
  return { 'gone' }
end
if not record.paused and score and score ~= 'inf' then
  return { 'resumed', score }
end
if record.every then
  tick = first_tick(record.phase, record.every, now)
elseif not tick then
  return { 'now', instant(now) }
end

-- ZREM as the first write lets the others pass on a full server.
redis.call('ZREM', schedules_key, name)
redis.call('HDEL', record_key, 'paused')
redis.call('ZADD', schedules_key, instant(tick), name)
wake_watcher(schedules_key, wake_key, lying, name)
return { 'resumed', instant(tick) }
