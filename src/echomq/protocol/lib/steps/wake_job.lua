-- Make a job ready ahead of its due time, unless it is blocked or its lane is corrupt. Call flush_lanes afterwards.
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
