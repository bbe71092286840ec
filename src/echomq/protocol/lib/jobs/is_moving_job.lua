-- Return whether a job is stored as dead only because it is being moved to another queue. `job` has `moved_to`.
local function is_moving_job(job)
  return job.moved_to
end
