-- Return whether a job has failed or been cancelled, and only runs again to undo its steps. `job` has `ending`.
local function is_undoing(job)
  return job.ending
end
