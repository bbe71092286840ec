-- Return the row of the job that has taken the place of a dead one, after one or more reruns from a step. Returns nil
-- if there was no rerun, or that job has completed or was deleted. `job` has `rerun_as`.
--
-- The original must last as long as that job, because applications send it signals through the original's id.
--@use read_fields
local function find_last_copy(base, job)
  local copy
  for _ = 1, 100 do
    if not job.rerun_as then
      break
    end
    copy = read_fields(base .. 'job:' .. job.rerun_as, 'attempts', 'died_at', 'state', 'undo', 'moved_to', 'rerun_as')
    job = copy
  end
  return copy and copy.attempts and copy or nil
end
