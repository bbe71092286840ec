-- An operator can run a dead job again from one of its durable steps. That creates a copy with a new id, which is
-- stored in the original's field `rerun_as`. The copy can die and be run again too, so follow up to 100 such links from
-- `job`.
--
-- Returns fields of the last copy. Returns nil if there was no rerun, or if that copy has completed or was deleted.
--
-- Scripts that delete dead jobs keep the original while the copy exists, because applications still send signals to the
-- copy through the original's id.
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
