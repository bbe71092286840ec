-- Delete a job that has succeeded and has left its set, store its result, count it and notify its dependents.
--
-- `job` has the row's `attempts` and `watchers`. `parent` comes from load_parent. The job's unique key and gates need
-- no update, because their readers check whether the job still exists. Call flush_lanes afterwards.
--@use now_ms
--@use delete_flow_keys
local function complete_job(base, id, job, parent, result, ttl_ms)
  local job_key = base .. 'job:' .. id
  redis.call('DEL', job_key, job_key .. ':logs', job_key .. ':lock', job_key .. ':failed')
  delete_flow_keys(job_key)
  if ttl_ms > 0 then
    local result_key = job_key .. ':result'
    redis.call('DEL', result_key)
    redis.call('HSET', result_key, 'result', result, 'attempts', job.attempts, 'completed_at', now_ms())
    redis.call('PEXPIRE', result_key, ttl_ms)
  end
  redis.call('HINCRBY', base .. 'metrics:completed', 'count', 1)
  if parent then
    --@use child_completed
    child_completed(base, parent, id, result ~= '' and result or id)
  end
  if job.watchers then
    --@use notify_watchers
    notify_watchers(base, job.watchers, 'completed', id, job.attempts, now_ms(), result)
  end
end
