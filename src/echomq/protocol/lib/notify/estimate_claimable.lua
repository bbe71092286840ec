-- Estimate how many jobs could be claimed now, to decide how many workers to wake.
--
-- Counts the flat set and the first 64 lanes on the ring, up to the free slots under the concurrency limit (nil for
-- none). Throttled lanes count as one job together, so that a worker watches for them. Corrupt keys count as empty.
--@use try_read
--@use load_lane
--@use load_wake_length
--@use claimable_count
local function estimate_claimable(base, max_active)
  load_wake_length(base)
  local jobs, visited = try_read('ZCARD', base .. 'pending') or 0, {}
  for _, group in ipairs(try_read('LRANGE', base .. 'ring', 0, 63) or {}) do
    local lane = load_lane(base, group)
    if not visited[group] then
      jobs = jobs + claimable_count(lane)
    end
    visited[group] = true
  end
  jobs = jobs + math.min(try_read('ZCARD', base .. 'throttled') or 0, 1)
  return max_active and math.min(jobs, max_active - (try_read('ZCARD', base .. 'active') or 0)) or jobs
end
