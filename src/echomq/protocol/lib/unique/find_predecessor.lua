-- Return the id of the job that a unique job follows, if any. `job` has `attempts` and `wait`.
--
-- The second value is how many ms to wait before checking again, or nil if `job` may supersede it now. A job that is
-- partway through its durable steps is only superseded after a failure outside them, and not before its clean-up.
--@use read_fields
--@use read_wait
local function find_predecessor(base, job)
  local reason, id = read_wait(job)
  if reason ~= 'follow' then
    return nil
  end
  local other = read_fields(base .. 'job:' .. id, 'attempts', 'state', 'wait', 'last_error', 'steps', 'stage', 'cancel')
  if other.state == 'awaiting_children' or type(redis.pcall('ZSCORE', base .. 'active', id)) == 'string' then
    return id, 500
  end
  local wait = read_wait(other)
  local has_failed_outside = wait == 'retry' and other.stage ~= 'calling'
  local is_partway = wait == 'sleep' or wait == 'signal' or (other.steps and (other.cancel or not has_failed_outside))
  return id, is_partway and (other.state == 'scheduled' or other.state == 'pending') and 5000 or nil
end
