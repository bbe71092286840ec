-- Remove an id from a lane and return whether it was there. Skips a corrupt lane. Call flush_lanes afterwards.
local function remove_from_lane(lane, id)
  if lane.set_corrupt or redis.call('ZREM', lane.key, id) == 0 then
    return false
  end
  lane.depth = lane.depth - 1
  lane.shrunk = true
  return true
end
