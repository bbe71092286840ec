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
--
-- The job may be in any state, and later claims return the new payload. A worker passes the fencing token from its
-- claim, so that the update is rejected if the job has been claimed again.
--@use check_optional_token

local rejection = check_optional_token(job_key, token)
if rejection then
  return rejection
end
redis.call('HSET', job_key, 'payload', payload)
return 1
