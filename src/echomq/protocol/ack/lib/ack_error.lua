-- Return the error reply for an acknowledgement that has found a corrupt key, which `corruption` describes. If the job
-- is neither active nor ready, the worker has lost it anyway, and gets EMQSTALE instead.
--@use stale_error
local function ack_error(corruption, active_key, base, id, lane)
  if redis.call('ZSCORE', active_key, id) or redis.call('ZSCORE', lane and lane.key or base .. 'pending', id) then
    return redis.error_reply(corruption)
  end
  return stale_error()
end
