-- Return the time after which a schedule's next run is chosen: now, or its last run if the clock has gone back since.
--
-- This keeps a tick from firing twice. A step of more than a day is taken as a correction of a wrong clock, which must
-- not hold up the schedule.
--@use parse_counter
--@use read_key
local function schedule_time(record_key, now)
  local last = parse_counter(read_key('HGET', record_key, 'last_at') or '0') or 0
  return last > now and last - now <= 86400000 and last or now
end
