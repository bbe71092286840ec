-- Return whether a scheduled job waits because its last attempt failed.
--@use read_fields
--@use read_wait
local function is_retrying(job_key)
  if redis.pcall('HEXISTS', job_key, 'last_error') ~= 1 then -- Scans avoid copying the errors, which can be long.
    return false
  end
  local job = read_fields(job_key, 'attempts', 'wait')
  job.last_error = true
  return read_wait(job) == 'retry'
end
