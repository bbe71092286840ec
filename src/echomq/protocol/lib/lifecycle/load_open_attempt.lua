-- Like load_attempt, but also reject an attempt after which the job has died and been revived.
--
-- Such a job is ready with the same token, like one whose lease was reaped. The attempt may still report finished work,
-- but it must not fail or postpone the job, which would undo the revival.
--@use load_attempt
--@use stale_error
local function load_open_attempt(job_key, token, ...)
  local job, status, rejection = load_attempt(job_key, token, 'revived_after', ...)
  if job and job.revived_after == job.attempts then
    return nil, 'stale', stale_error()
  end
  return job, status, rejection
end
