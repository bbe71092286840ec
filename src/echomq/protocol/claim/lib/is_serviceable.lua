-- Check whether a lane belongs on the ring: it has waiting jobs, is not paused and is below its limits.
--@use claimable_count
local function is_serviceable(lane)
  return claimable_count(lane) > 0
end
