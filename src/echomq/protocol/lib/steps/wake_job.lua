-- Make a delayed job ready before its due time, because a signal has arrived for it, a workflow that it awaits has
-- ended, or it was cancelled. Call flush_lanes afterwards, which saves the changes to lanes and wakes idle workers.
--
-- This does nothing if the job is not in `schedule`, or if it is there because the limit of its task blocks it. It also
-- does nothing if the set that the job would go to (its group's lane, or `pending`) is corrupt: the caller has already
-- written, and must not fail halfway.
--@use read_fields
--@use load_destination
--@use make_ready
--@use now_ms
--@use is_blocked_score
local function wake_job(base, id)
  local job_key, due = base .. 'job:' .. id, tonumber(redis.call('ZSCORE', base .. 'schedule', id) or '')
  local job = read_fields(job_key, 'attempts', 'group')
  if not job.attempts or not due or is_blocked_score(due) then
    return
  end
  local is_valid, lane = pcall(function()
    return load_destination(base, job.group)
  end)
  if is_valid then
    redis.call('ZREM', base .. 'schedule', id)
    make_ready(base, id, job_key, job.group, lane, now_ms())
  else
    --@use corruption_message
    corruption_message(lane) -- Raises any other error.
  end
end
