-- update_data: Replace a job's payload.
--
-- Keys:
--   job      job row (hash)
-- Args:
--   payload  opaque bytes
--   [token]  fencing token; empty skips the check
-- Reply:
--   `1`: updated
--   `-1`: the job does not exist
--   `EMQSTALE`: the caller does not hold the job
--   `WRONGTYPE`: the row is not a hash
--@use stale_error
--@use read_row
--@use is_stale_token

local row, row_err = read_row(job_key, 'attempts')
if row_err then
  return row_err
end
local attempts = row[1]
if not attempts then
  return -1
end
if is_stale_token(attempts, token) then
  return stale_error()
end
redis.call('HSET', job_key, 'payload', payload)
return 1
