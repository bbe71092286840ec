-- Return how many jobs a rate limit (see load_throttle) lets start within a second, rounded up, or 1 during a pause.
-- Monitoring uses it to tell jobs that wait for the limit from those that wait for a worker.
local function count_startable(throttle)
  if throttle.paused_until then
    return 1
  end
  return throttle.left + math.ceil(throttle.count * 1000 / throttle.period)
end
