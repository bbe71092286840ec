-- Return the error reply for an ack that a corrupt key prevents. EMQSTALE takes precedence.
--@use stale_error
local function ack_error(corruption, active_key, base, id, lane)
  if redis.call('ZSCORE', active_key, id) or redis.call('ZSCORE', lane and lane.key or base .. 'pending', id) then
    return redis.error_reply(corruption)
  end
  return stale_error()
end
