-- Tell whether a scheduled job waits because its last attempt failed. `delay` marks the attempts that it ends.
local function is_retrying(job_key)
  if redis.pcall('HEXISTS', job_key, 'last_error') ~= 1 then
    return false
  end
  local row = redis.call('HMGET', job_key, 'attempts', 'delayed')
  return row[1] ~= row[2]
end
