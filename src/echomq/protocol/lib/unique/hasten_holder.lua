-- When an enqueue is dropped as a duplicate of the delayed unique job `id`, make that job run no later than the
-- duplicate would have. `due` is the duplicate's due time in Unix ms. For example, if the job is due in an hour and the
-- duplicate has no delay, the job becomes due now.
--
-- Only the delay of the original enqueue is cut short: not a backoff, a snooze, or a wait for enqueue hooks or at a
-- gate. The caller has checked the types of `schedule` and `wake`.
--@use format_int
--@use load_wake_length
--@use wake_if_earliest
--@use read_fields
--@use read_wait
--@use wait_gate
local function hasten_holder(base, id, due)
  local job = read_fields(base .. 'job:' .. id, 'attempts', 'wait')
  local has_first_delay = job.attempts == '0' and read_wait(job) ~= 'hooks' and not wait_gate(job)
  local old_due = has_first_delay and redis.call('ZSCORE', base .. 'schedule', id)
  if old_due and due < tonumber(old_due) then
    redis.call('ZADD', base .. 'schedule', format_int(due), id)
    wake_if_earliest(base .. 'schedule', base .. 'wake', (load_wake_length(base)), id)
  end
end
