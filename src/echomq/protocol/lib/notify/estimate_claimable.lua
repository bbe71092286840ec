-- Estimate how many jobs could be claimed now, to decide how many workers to wake.
--
-- Counts the flat set and the first 64 lanes on the ring, up to the free slots under the concurrency limit (nil for
-- none). Throttled lanes count as one job together, so that a worker watches for them.
--@use try_load_lane
--@use load_wake_length
--@use claimable_count
--@use read_key
local function estimate_claimable(base, max_active)
  load_wake_length(base)
  local jobs, visited = read_key('ZCARD', base .. 'pending'), {}
  for _, group in ipairs(read_key('LRANGE', base .. 'ring', 0, 63)) do
    -- The caller may be about to overwrite a malformed limit, so a lane that has one just counts as one job.
    local lane, corruption = try_load_lane(base, group)
    if corruption and string.find(corruption, '^WRONGTYPE') then
      error({ err = corruption })
    end
    if not visited[group] then
      jobs = jobs + (lane and claimable_count(lane) or 1)
    end
    visited[group] = true
  end
  jobs = jobs + math.min(read_key('ZCARD', base .. 'throttled'), 1)
  return max_active and math.min(jobs, max_active - read_key('ZCARD', base .. 'active')) or jobs
end
