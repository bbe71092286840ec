-- rewind_schedule: Bring a schedule's next run forward, after the server's clock has gone back.
--
-- Keys:
--   record     schedule record (hash)
--   schedules  schedule names by next run (zset)
-- Args:
--   name       schedule name
--   due_ms     the next run as the caller last read it
--   next_ms    the new next run
-- Reply:
--   `1`: changed
--   `0`: the next run is no longer due_ms
--
-- If the clock goes back by a day, the stored next run of an hourly schedule is about a day away. A worker that notices
-- this computes the right next run, and stores it with this compare-and-set.
--
-- The clock may later return to the time that it had before. The script therefore saves the last run that has fired
-- (`last_tick`) as `rewound_tick`. Once the clock has reached that time again, `fire_schedule` skips the runs up to it.
--@use parse_int
--@use parse_counter
--@use now_ms
--@use format_int
--@use read_key

local expected, next_run, now = parse_int('due_ms', due_ms, 0), parse_int('next_ms', next_ms, 0), now_ms()
local stored_at, stored_tick = unpack(read_key('HMGET', record_key, 'last_at', 'last_tick'))
local last_at, last_tick = parse_counter(stored_at or '0') or 0, parse_counter(stored_tick or '')
if tonumber(read_key('ZSCORE', schedules_key, name) or '') ~= expected then
  return 0
end
-- ZREM first: it is allowed at maxmemory, and so is every write after the first.
redis.call('ZREM', schedules_key, name)
redis.call('ZADD', schedules_key, format_int(next_run), name)
-- `register_schedule` continues from `last_at` if that is in the future, which would undo this correction.
if last_at > now then
  redis.call('HSET', record_key, 'last_at', format_int(now))
end
if last_tick and last_tick >= next_run then
  redis.call('HSET', record_key, 'rewound_tick', format_int(last_tick))
end
return 1
