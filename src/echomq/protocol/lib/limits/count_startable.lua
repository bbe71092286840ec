-- Return how many jobs a rate limit (see load_throttle) lets start within a second, or 0 during a pause. Monitoring
-- uses it to tell jobs that wait for the limit from those that wait for a worker.
--
-- It rounds down, because 100,000 lanes that may each start one job per hour must not add up to 100,000 jobs.
local function count_startable(throttle)
  if throttle.paused_until then
    return 0
  end
  return throttle.left + math.floor(throttle.count * 1000 / throttle.period)
end
