-- Return how many of a lane's jobs could be claimed now. A corrupt in-flight count is treated as 0.
local function claimable_count(lane)
  if lane.paused then
    return 0
  elseif lane.limit then
    return math.max(math.min(lane.depth, lane.limit - (lane.in_flight or 0)), 0)
  end
  return lane.depth
end
