-- Add an id to a lane. `priority` is a number, or nil for 0. Call flush_lanes afterwards.
local function add_to_lane(lane, id, priority)
  lane.depth = lane.depth + redis.call('ZADD', lane.key, 0 - (priority or 0), id)
end
