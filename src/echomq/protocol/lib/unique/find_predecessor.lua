-- A new job can take a unique key from an unfinished job, as in debouncing. The new job then *follows* that
-- predecessor, and must not run beside it. `promote` and `promote_now` call this before they make a delayed job ready.
-- `job` has the job's fields `attempts` and `wait`.
--
-- Returns the predecessor's id, or nil if `job` follows no job. The second value is how many ms to wait before checking
-- again, or nil if `job` may replace the predecessor now.
--
-- `job` has to wait while the predecessor is running or awaiting children, or is partway through its durable steps. A
-- predecessor with steps is only replaced while it waits for an ordinary retry, and has no crashes, cancellation or
-- steps to undo.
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
