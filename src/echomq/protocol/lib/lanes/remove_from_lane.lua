-- Remove an id from a lane and return whether it was there. Call flush_lanes afterwards.
local function remove_from_lane(lane, id)
  if redis.call('ZREM', lane.key, id) == 0 then
    return false
  end
  lane.depth = lane.depth - 1
  return true
end
