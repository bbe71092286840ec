-- save_failures: Replace the record of a job's failed attempts.
--
-- Keys:
--   job       job row (hash)
-- Args:
--   token     fencing token from the claim
--   failures  at most 24576 bytes
-- Reply:
--   `1`: stored
--   `-1`: the job does not exist
--   `EMQSTALE`: the job has been claimed again
--   `WRONGTYPE`: the row is not a hash
--
-- When an attempt fails, the worker sends this just before `retry`, so that operators can later see the error of each
-- attempt. `failures` is an opaque list of the failed attempts so far, and is stored in that field of the job's hash.
-- The job's state does not change.
--@use load_attempt

if #failures > 24576 then -- Leaves room to encrypt the 16 KiB that clients allow.
  return redis.error_reply('ERR the failures have ' .. #failures .. ' bytes and the limit is 24576')
end
local job, status, rejection = load_attempt(job_key, token)
if not job then
  return status == 'gone' and -1 or rejection
end
-- HDEL first: it is allowed at maxmemory, and so is every write after the first.
redis.call('HDEL', job_key, 'failures')
redis.call('HSET', job_key, 'failures', failures)
return 1
