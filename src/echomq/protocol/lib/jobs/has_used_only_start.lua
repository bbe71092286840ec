-- Return whether the current attempt has started a job that must not start twice. A run of its undos may repeat.
-- `job` has the row's `attempts`, `max_attempts`, `started` and `ending`.
--@use is_undoing
local function has_used_only_start(job)
  return job.max_attempts == '1' and job.started == job.attempts and not is_undoing(job)
end
