-- clear_crashes: Reset a job's count of crashes.
--
-- Keys:
--   job    job row (hash)
-- Args:
--   token  fencing token from the claim
-- Reply:
--   `1`: reset
--   `-1`: the job does not exist
--   `EMQSTALE`: the job has been claimed again
--   `WRONGTYPE`: the row is not a hash
--
-- A job that may have crashed its workers runs alone. If that attempt ends without a crash, the worker sends this just
-- before the acknowledgement. The job's state does not change.
--@use load_attempt

local job, status, rejection = load_attempt(job_key, token, 'crashes')
if not job then
  return status == 'gone' and -1 or rejection
end
if job.crashes then
  -- HDEL first: it is allowed at maxmemory, and so is every write after the first.
  redis.call('HDEL', job_key, 'known_crashes')
  -- The field stays, because it shows that a crash may have interrupted a durable step.
  redis.call('HSET', job_key, 'crashes', 0)
end
return 1
