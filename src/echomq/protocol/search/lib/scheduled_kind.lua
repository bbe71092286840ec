-- Return the state under which a scheduled job is listed.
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
  -- Scans avoid copying the errors, which can be long.
  job.last_error = redis.pcall('HEXISTS', job_key, 'last_error') == 1
  return LISTED_WAITS[read_wait(job)] or 'delayed'
end
