-- Return how many jobs a throttle (see load_throttle) lets start within a second, rounded up. It is 1 during a pause.
local function count_startable(throttle)
  if throttle.paused_until then
    return 1
  end
  return throttle.left + math.ceil(throttle.count * 1000 / throttle.period)
end
