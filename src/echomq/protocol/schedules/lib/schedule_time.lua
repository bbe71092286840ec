-- `register_schedule` and `resume_schedule` choose a schedule's next run as the first one after the time that this
-- returns. That is normally `now`.
--
-- If the server's clock has gone back, the schedule's last run (`last_at`) is in the future. Return `last_at` in that
-- case, so that no run is repeated. If `last_at` is more than a day ahead, assume that a wrong clock has been corrected
-- and return `now`, so that the schedule is not held up for that long.
--@use parse_counter
--@use read_key
local function schedule_time(record_key, now)
  local last = parse_counter(read_key('HGET', record_key, 'last_at') or '0') or 0
  return last > now and last - now <= 86400000 and last or now
end
