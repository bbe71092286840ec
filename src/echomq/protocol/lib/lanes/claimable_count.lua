-- Return how many of a lane's jobs could be claimed now.
local function claimable_count(lane)
  if lane.paused then
    return 0
  end
  local count, limit = lane.depth, lane.limit or lane.default_limit
  if limit then
    count = math.max(math.min(count, limit - lane.in_flight), 0)
  end
  return lane.throttle and math.min(count, lane.throttle.left) or count
end
