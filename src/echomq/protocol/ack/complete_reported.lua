-- complete_reported: Like `complete_recorded`, and keep each job's last progress report with its result.
--
-- Keys:
--   active           active jobs by lease deadline (zset)
--   base             the queue's key prefix
-- Args:
--   receipt_ttl_ms   as for `complete_recorded`
--   max_jobs         as for `complete_recorded`
--   max_bytes        as for `complete_recorded`
--   max_age_ms       as for `complete_recorded`
--   records          as for `complete_recorded`
--   {id}             job id
--   {token}          fencing token from the claim
--   {result_ttl_ms}  how long to store the result and the report; empty or 0 stores neither
--   {result}         the job's result
--   {progress}       a report of up to 8192 bytes that `update_progress` has not stored; empty keeps the row's
-- Reply:
--   `[status, ...]`: as for `complete_many`
--
-- A worker calls this for jobs that have reported progress. It is a separate transition so that other jobs do not pay
-- for reading the report, and can still use the native command.
--
-- A `progress` argument is published as by `update_progress`, ahead of the outcome, after which readers stop.
--@use load_attempt
--@use publish_progress

local wrapped = {}
--@wrapped

local inner_args = { receipt_ttl_ms, max_jobs, max_bytes, max_age_ms, records }
local ids, reports, events = {}, {}, {}
if #ARGV - more_args_at >= 1000 * more_args_width then
  return redis.error_reply('ERR complete_reported takes at most 1000 jobs')
end
for at = more_args_at, #ARGV, more_args_width do
  local id, token, ttl_ms, unsent = ARGV[at], ARGV[at + 1], ARGV[at + 2], ARGV[at + 4]
  if #unsent > 8192 then
    return redis.error_reply('ERR the progress has ' .. #unsent .. ' bytes and the limit is 8192')
  end
  for offset = 0, 3 do
    inner_args[#inner_args + 1] = ARGV[at + offset]
  end
  ids[#ids + 1] = id
  local job = load_attempt(base_key .. 'job:' .. id, token, 'progress')
  if job and unsent ~= '' then
    events[#events + 1] = { id = id, report = unsent }
  end
  if job and (tonumber(ttl_ms) or 0) > 0 then
    reports[#ids] = unsent ~= '' and unsent or job.progress
  end
end
for _, event in ipairs(events) do
  publish_progress(base_key, event.id, event.report)
end
local replies = wrapped.complete_recorded({ active_key, base_key }, inner_args)
for i, status in ipairs(replies) do
  if status == 'completed' and reports[i] then
    redis.call('HSET', base_key .. 'job:' .. ids[i] .. ':result', 'progress', reports[i])
  end
end
return replies
