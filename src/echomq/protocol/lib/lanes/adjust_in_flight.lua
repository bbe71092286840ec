-- Add n to a loaded lane's count of active jobs, in memory. flush_lanes writes it.
--
-- Decrements stop at 0. Increments start from the stored value even if it is negative, as with HINCRBY. Only claims
-- increment, so an increment also takes permits from the lane's rate limit.
local function adjust_in_flight(lane, n)
  local count = lane.in_flight + n
  lane.in_flight, lane.dirty = (n > 0 or count > 0) and count or 0, true
  if lane.throttle and n > 0 then
    lane.throttle.spend(n)
  end
end
