-- A script that changes a lane's limits reads them again afterwards, so that flush_lanes moves it on or off the ring.
--@use load_lane_limits
--@use mark_lane_limits
--@use read_key

-- Call this before the first write. If the queue had no limits so far, load_lane has not read these keys.
local function check_limit_keys(base, group)
  read_key('HLEN', base .. 'gdefaults') -- type check
  read_key('HLEN', base .. 'grate') -- type check
  read_key('ZCARD', base .. 'gpauses') -- type check
  read_key('ZCARD', base .. 'throttled') -- type check
  read_key('GET', base .. 'bucket:' .. group) -- type check
end

local function reload_lane_limits(base, lane)
  mark_lane_limits(base)
  local is_setter = true
  lane.limits, lane.default_limit, lane.throttle = load_lane_limits(base, nil, is_setter), nil, nil
  if lane.limits then
    lane.limits.apply(lane)
  end
end
