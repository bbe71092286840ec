-- pause_schedule: Pause a schedule.
--
-- Keys:
--   record     schedule record (hash)
--   schedules  schedule names by next run (zset)
-- Args:
--   name       schedule name
-- Reply:
--   `["paused"]`: the schedule has no next run
--   `["gone"]`: the schedule does not exist
--
-- The schedule gets the score `inf`, so it is never due until `resume_schedule`. It is also removed from
-- `schedules_unfired`, where the health check looks for schedules that fail to create jobs.
--@use open_unfired
--@use read_key

if read_key('HLEN', record_key) == 0 then
  return { 'gone' }
end

read_key('ZCARD', schedules_key) -- type check
local unfired = open_unfired(schedules_key)
-- ZREM first: it is allowed at maxmemory, and so is every write after the first.
redis.call('ZREM', schedules_key, name)
redis.call('ZADD', schedules_key, 'inf', name)
redis.call('HSET', record_key, 'paused', '1')
unfired.remove(name)
return { 'paused' }
