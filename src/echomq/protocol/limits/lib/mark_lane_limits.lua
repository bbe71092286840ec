-- Record whether the queue's lanes have default limits, rate limits or timed pauses. Call this after changing those.
--
-- The marker is the field '' of `glimit`, the hash of the lanes' concurrency limits. Every script that loads a lane
-- reads that anyway, so queues without these limits need no further command.
local function mark_lane_limits(base)
  if redis.call('EXISTS', base .. 'gdefaults', base .. 'grate', base .. 'gpauses', base .. 'throttled') > 0 then
    redis.call('HSET', base .. 'glimit', '', '1')
  else
    redis.call('HDEL', base .. 'glimit', '')
  end
end
