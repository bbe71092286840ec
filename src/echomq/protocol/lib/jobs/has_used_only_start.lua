-- Return whether a job may only start once, and its current attempt has already started it. If that attempt is cut off,
-- `release` and the recovery of expired leases use this to keep the job from starting again.
--
-- `job` has the fields `attempts`, `max_attempts`, `started` and `ending`. `started` is the number of the last attempt
-- that a worker marked as started. An attempt that only undoes the job's durable steps after a failure may be repeated.
--@use is_undoing
local function has_used_only_start(job)
  return job.max_attempts == '1' and job.started == job.attempts and not is_undoing(job)
end
