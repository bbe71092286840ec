-- save_failures: Replace the record of a job's failed attempts.
--
-- Keys:
--   job       job row (hash)
-- Args:
--   token     fencing token from the claim
--   failures  at most 16384 bytes
-- Reply:
--   `1`: stored
--   `-1`: the job does not exist
--   `EMQSTALE`: the job has been claimed again
--   `WRONGTYPE`: the row is not a hash
--
-- Workers send this just before `retry`. It does not change the job's state.
--@use read_row
--@use stale_error

if #failures > 16384 then
  return redis.error_reply('ERR the failures have ' .. #failures .. ' bytes and the limit is 16384')
end
local row, row_err = read_row(job_key, 'attempts')
if row_err then
  return row_err
end
if not row[1] then
  return -1
end
if row[1] ~= token or token == '0' then
  return stale_error()
end
-- HDEL first: it is allowed at maxmemory, and so is every write after the first.
redis.call('HDEL', job_key, 'failures')
redis.call('HSET', job_key, 'failures', failures)
return 1
