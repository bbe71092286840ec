-- Return whether a job is in the middle of a move to another queue. `job` has the field `moved_to` of the job's hash.
--
-- A move takes several calls. Until it has finished, the original is stored as a dead job, so that no worker claims it.
-- Scripts use this check to tell it from a job that has really failed.
local function is_moving_job(job)
  return job.moved_to
end
