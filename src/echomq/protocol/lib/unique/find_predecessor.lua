-- A job that took its unique key from an unfinished one, as in debouncing, must not run beside it. Return the id of
-- that earlier job, if any, when `job` is about to become ready. `job` has the row's `attempts` and `wait`.
--
-- The second value is how many ms to wait before checking again, or nil if `job` may replace the earlier one now. One
-- that is partway through its durable steps is only replaced while it waits for an ordinary retry and has no undos.
--@use read_fields
--@use read_wait
--@use read_key
local function find_predecessor(base, job)
  local reason, id = read_wait(job)
  if reason ~= 'follow' then
    return nil
  end
  local other =
    read_fields(base .. 'job:' .. id, 'attempts', 'state', 'wait', 'last_error', 'steps', 'undo', 'cancel', 'crashes')
  if other.state == 'awaiting_children' or read_key('ZSCORE', base .. 'active', id) then
    return id, 500
  end
  local wait = read_wait(other)
  local is_replaceable = wait == 'retry' and not (other.crashes or other.cancel or other.undo)
  local is_partway = wait == 'sleep' or wait == 'signal' or (other.steps and not is_replaceable)
  return id, is_partway and (other.state == 'scheduled' or other.state == 'pending') and 5000 or nil
end
