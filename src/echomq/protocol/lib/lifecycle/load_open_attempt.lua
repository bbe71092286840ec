-- Read a job and check a worker's fencing token like load_attempt, with one more check for `retry`, `delay` and
-- `suspend`.
--
-- Suppose that a worker stalls, its job is dead-lettered, and an operator retries the job. The job is ready again, and
-- the worker's token is still current until the next claim. That worker may still complete the job, but it must not
-- fail or postpone the job, which would undo the operator's retry. The field `revived_after` holds the token to reject.
--@use load_attempt
--@use stale_error
local function load_open_attempt(job_key, token, ...)
  local job, status, rejection = load_attempt(job_key, token, 'revived_after', ...)
  if job and job.revived_after == job.attempts then
    return nil, 'stale', stale_error()
  end
  return job, status, rejection
end
