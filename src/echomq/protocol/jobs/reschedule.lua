-- reschedule: Change the due time of a scheduled job.
--
-- Keys:
--   job       job row (hash)
--   schedule  scheduled jobs by due time (zset)
--   [wake]    wake-up tokens (list)
-- Args:
--   id        job id
--   mode      `in` for a delay, `at` for a timestamp
--   value     delay in ms, or Unix time in ms
-- Reply:
--   `["scheduled", due_ms]`: the new due time, as a string
--   `["not_scheduled"]`: the job is in another state
--   `["gone"]`: the job does not exist
--   `WRONGTYPE`: the row is not a hash
--@use is_wrong_type
--@use corrupt_row_error
--@use due_time
--@use wake_if_earliest

local row = redis.pcall('HMGET', job_key, 'attempts', 'blocked_by')
if row.err and is_wrong_type(row) then
  return corrupt_row_error(id)
end
if not row[1] then
  return { 'gone' }
end
local due = due_time(mode, value)
if not redis.call('ZSCORE', schedule_key, id) then
  return { 'not_scheduled' }
end
local wake_length = wake_key and redis.call('LLEN', wake_key)

-- ZREM first: it is allowed at maxmemory, and so is every write after the first.
redis.call('ZREM', schedule_key, id)
redis.call('ZADD', schedule_key, due, id)
if row[2] then
  --@use end_block
  --@use queue_base
  end_block(queue_base(job_key, id), id, row[2])
end
wake_if_earliest(schedule_key, wake_key, wake_length, id)
return { 'scheduled', string.format('%.0f', due) }
