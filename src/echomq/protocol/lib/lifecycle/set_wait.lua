-- Record why a job waits after the attempt `token`, or clear that without a `reason`. See docs/protocol/jobs.md.
--
-- This is the only writer of `wait`. It stores nothing for the two waits of the base protocol if read_wait would arrive
-- at them anyway, so that such rows keep the base format. Clearing is allowed at maxmemory.
local function set_wait(job_key, token, reason, detail)
  if not reason or reason == 'retry' or (reason == 'delay' and redis.call('HEXISTS', job_key, 'last_error') == 0) then
    redis.call('HDEL', job_key, 'wait')
  else
    redis.call('HSET', job_key, 'wait', table.concat({ token, reason, detail }, ' '))
  end
end
