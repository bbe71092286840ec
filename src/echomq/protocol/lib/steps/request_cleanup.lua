-- Cancel a waiting job that has durable steps. Such a job may have to undo its steps, which needs a worker. Instead of
-- being deleted, it therefore gets the field `cancel` and is made ready.
--
-- A job that already has `cancel`, or `ending` (the error that started its undos), is already cleaning up. It is not
-- made ready, because that would retry a failed undo before its backoff has passed.
--
-- This is safe as a script's first write, even at maxmemory. Call flush_lanes afterwards, which saves the changes to
-- lanes and wakes idle workers.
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
