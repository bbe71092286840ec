-- Add an id to a lane, or to the flat set without one. Call flush_lanes afterwards.
--@use add_to_lane
--@use changes
local function add_to_ready(base, id, lane, priority)
  if lane then
    add_to_lane(lane, id, priority)
  else
    redis.call('ZADD', base .. 'pending', 0 - priority, id)
    changes.flat = changes.flat + 1
  end
end
