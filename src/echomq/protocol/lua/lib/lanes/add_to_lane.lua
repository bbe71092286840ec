-- Add an id to a lane. Requires flush_lanes.
local function add_to_lane(lane, id)
  lane.depth = lane.depth + redis.call('ZADD', lane.key, 0, id)
end
