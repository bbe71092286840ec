-- Cancel a waiting job that has steps: wake it, so that it cleans up. This is safe as a script's first write, and
-- requires flush_lanes. A clean-up that is waiting is left alone, or an undo would be retried before its backoff.
--@use wake_job
local function request_cleanup(base, id, reason)
  local job_key = base .. 'job:' .. id
  redis.call('HDEL', job_key, 'resume') -- It is allowed at maxmemory, and so is every write after the first.
  if redis.call('HEXISTS', job_key, 'cancel') == 0 then
    redis.call('HSET', job_key, 'cancel', reason)
    if redis.call('HEXISTS', job_key, 'ending') == 0 then
      wake_job(base, id)
    end
  end
end
