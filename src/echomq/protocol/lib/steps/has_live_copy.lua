-- Return whether a dead job was run again from a step, and that copy still exists. `job` has `rerun_as`.
--
-- Such a job is not deleted, because applications send their signals and cancellations to the copy through its id.
local function has_live_copy(base, job)
  return job.rerun_as and redis.call('EXISTS', base .. 'job:' .. job.rerun_as) == 1
end
