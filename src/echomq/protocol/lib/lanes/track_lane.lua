-- A script changes lanes in memory, and flush_lanes writes the result. There must therefore be only one table for each
-- lane. These functions remember those tables, in the order in which they were loaded.
local tracked_lanes, tracked_by_group = {}, {}

local function track_lane(lane)
  tracked_lanes[#tracked_lanes + 1], tracked_by_group[lane.group] = lane, lane
end

local function find_tracked_lane(group)
  return tracked_by_group[group]
end

local function list_tracked_lanes()
  return tracked_lanes
end
