-- Return whether a job is in the dead-letter set because it was cancelled, and not because it failed. `job` has the
-- fields `state`, `attempts` and `cancelled` of the job's hash.
--
-- `cancelled` holds the number of the attempt that was stopped. Another client implementation may retry the job without
-- clearing that field. The next claim increments `attempts`, so the old value no longer counts.
local function is_cancelled_job(job)
  return job.state == 'dead' and job.cancelled and job.cancelled == job.attempts
end
