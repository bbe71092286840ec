-- Cancel a waiting job that has steps. It may have undos to run, so it is marked and woken instead of deleted. A job
-- with `cancel` or `ending` is already cleaning up, and is not woken, or an undo would be retried before its backoff.
-- This is safe as a script's first write, even at maxmemory. Call flush_lanes afterwards.
--@use wake_job
local function request_cleanup(base, id, reason)
  local job_key = base .. 'job:' .. id
  redis.call('HDEL', job_key, 'resume') -- This cancellation overrides an earlier retry of the job's workflow.
  if redis.call('HEXISTS', job_key, 'cancel') == 0 then
    redis.call('HSET', job_key, 'cancel', reason)
    if redis.call('HEXISTS', job_key, 'ending') == 0 then
      wake_job(base, id)
    end
  end
end
