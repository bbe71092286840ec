-- Estimate how many jobs could be claimed now, to decide how many workers to wake.
--
-- Counts the flat set and the first 64 lanes on the ring, up to the free slots under the concurrency limit (nil for
-- none). Throttled lanes count as one job together, so that a worker watches for them.
--@use load_lane
--@use load_wake_length
--@use claimable_count
--@use read_key
local function estimate_claimable(base, max_active)
  load_wake_length(base)
  local jobs, visited = read_key('ZCARD', base .. 'pending'), {}
  for _, group in ipairs(read_key('LRANGE', base .. 'ring', 0, 63)) do
    local lane = load_lane(base, group)
    if not visited[group] then
      jobs = jobs + claimable_count(lane)
    end
    visited[group] = true
  end
  jobs = jobs + math.min(read_key('ZCARD', base .. 'throttled'), 1)
  return max_active and math.min(jobs, max_active - read_key('ZCARD', base .. 'active')) or jobs
end
