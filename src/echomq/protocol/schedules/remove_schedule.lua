-- remove_schedule: Delete a schedule, even if its record is corrupt.
--
-- Keys:
--   record     schedule record (hash)
--   schedules  schedule names by next run (zset)
-- Args:
--   name       schedule name
-- Reply:
--   `["removed"]`: removed
--   `["gone"]`: the schedule does not exist
--
-- Jobs that the schedule has already enqueued are not affected. The schedule is also removed from `schedules_unfired`,
-- where the health check looks for schedules that fail to create jobs.
--@use open_unfired
--@use read_key
--@use unlist_schedule

read_key('ZCARD', schedules_key) -- type check
local unfired = open_unfired(schedules_key)
local unlisted = unlist_schedule(schedules_key, name)
local deleted = redis.call('DEL', record_key)
unfired.remove(name)
return { unlisted + deleted > 0 and 'removed' or 'gone' }
