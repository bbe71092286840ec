-- Return whether a job's expiry still applies. `job` has the row's `no_expiry` and `undo`.
--
-- A finished step sets `no_expiry`, and so does a manual retry of an expired job. A step in `undo` may have had its
-- effect without being stored, so the job has to run again to find out.
local function can_expire(job)
  return not (job.no_expiry or job.undo)
end
