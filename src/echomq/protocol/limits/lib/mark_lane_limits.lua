-- Set or delete the field of `glimit` that tells other scripts to look for lane limits. Call this after changing them.
--
-- Every script that loads a lane reads `glimit` anyway, so queues without these limits need no further command.
local function mark_lane_limits(base)
  if redis.call('EXISTS', base .. 'gdefaults', base .. 'grate', base .. 'gpauses', base .. 'throttled') > 0 then
    redis.call('HSET', base .. 'glimit', '', '1')
  else
    redis.call('HDEL', base .. 'glimit', '')
  end
end
