-- Read a loaded lane's limits again after changing them, so that flush_lanes moves it on or off the ring.
--@use load_lane_limits
--@use mark_lane_limits
local function reload_lane_limits(base, lane)
  mark_lane_limits(base)
  lane_limits, lane.default_limit, lane.throttle = nil, nil, nil
  if load_lane_limits(base) then
    lane_limits.apply(lane)
  end
end
