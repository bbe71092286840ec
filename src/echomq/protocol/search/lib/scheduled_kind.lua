-- The sorted set `schedule` has all jobs that wait for a time, whatever the reason. `scan_jobs` and `count_scheduled`
-- use this to show users a more precise state. read_wait returns the reason from the job's hash, and LISTED_WAITS maps
-- it to that state. Any other reason is shown as 'delayed'.
--@use read_fields
--@use read_wait
local LISTED_WAITS = {
  retry = 'retrying',
  backoff = 'retrying',
  sleep = 'sleeping',
  signal = 'awaiting_signal',
  workflow = 'awaiting_children',
}

local function scheduled_kind(job_key)
  local job = read_fields(job_key, 'attempts', 'wait')
  -- Without a recorded reason, read_wait takes a job with an error for a retry. Errors can be long, so only check
  -- whether there is one.
  job.last_error = redis.pcall('HEXISTS', job_key, 'last_error') == 1
  return LISTED_WAITS[read_wait(job)] or 'delayed'
end
