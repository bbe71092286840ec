-- Return whether a job has failed or been cancelled, and only runs again to roll back (undo) its durable steps. `job`
-- has the job's field `ending`, which keeps the original error during that rollback.
local function is_undoing(job)
  return job.ending
end
