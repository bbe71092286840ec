-- reschedule: Change the due time of a scheduled job.
--
-- Keys:
--   job       job row (hash)
--   schedule  scheduled jobs by due time (zset)
--   [wake]    wake-ups, on which idle workers block (list)
-- Args:
--   id        job id
--   mode      `in` for a delay, `at` for a timestamp
--   value     delay in ms, or Unix time in ms
-- Reply:
--   `["scheduled", due_ms]`: the new due time, as a string
--   `["not_scheduled"]`: the job is in another state
--   `["gone"]`: the job does not exist
--   `WRONGTYPE`: the row is not a hash
--
-- An operator or an application calls this for a job that is delayed or waits for a retry. If the job is now the
-- earliest, one idle worker is woken to shorten its wait.
--@use format_delay
--@use due_time
--@use wake_if_earliest
--@use read_row
--@use end_block
--@use queue_base
--@use read_key

local job, rejection = read_row(job_key, 'attempts', 'wait', 'gate')
if not job then
  return rejection
end
if not job.attempts then
  return { 'gone' }
end
local due = due_time(mode, value)
if not read_key('ZSCORE', schedule_key, id) then
  return { 'not_scheduled' }
end
local wake_length = wake_key and read_key('LLEN', wake_key)

-- ZREM first: it is allowed at maxmemory, and so is every write after the first.
redis.call('ZREM', schedule_key, id)
redis.call('ZADD', schedule_key, due, id)
-- A job that waits for its task's limit is also in `schedule`. End that wait. The job asks again after its next claim.
end_block(queue_base(job_key, id), id, job)
-- Keep the duration, so that `rewind_times` can correct the due time if the server's clock goes back.
if mode == 'in' then
  redis.call('HSET', job_key, 'delays', format_delay(value, due))
end
wake_if_earliest(schedule_key, wake_key, wake_length, id)
return { 'scheduled', string.format('%.0f', due) }
