-- Record why a job waits after the attempt `token`, as in `2 sleep nap`, or clear that if there is no `reason`.
-- docs/protocol/jobs.md lists the reasons.
--
-- This is the only writer of `wait`. Without the field, read_wait assumes 'retry' if the job has an error and 'delay'
-- if not, so those cases store nothing and keep the base protocol's format. Clearing is allowed at maxmemory.
local function set_wait(job_key, token, reason, detail)
  local is_plain_delay = reason == 'delay' and not detail
  if not reason or reason == 'retry' or (is_plain_delay and redis.call('HEXISTS', job_key, 'last_error') == 0) then
    redis.call('HDEL', job_key, 'wait')
  else
    redis.call('HSET', job_key, 'wait', table.concat({ token, reason, detail }, ' '))
  end
end
