-- Return whether a job has begun to undo its steps, and has undos left. `job` has `ending` and `undo`.
local function is_undo_incomplete(job)
  return job.ending and job.undo
end
