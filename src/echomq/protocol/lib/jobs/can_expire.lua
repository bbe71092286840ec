-- Return whether a job that was enqueued with an expiry may still be ended for being too late. `job` has the fields
-- `no_expiry` and `undo` of the job's hash.
--
-- `no_expiry` is set when the job finishes a durable step, so that the job is not left half done, and when an operator
-- retries an expired job. `undo` lists the steps to roll back if the job fails. A step in that list may have had its
-- effect without its result being stored, so the job has to run again to find out.
local function can_expire(job)
  return not (job.no_expiry or job.undo)
end
