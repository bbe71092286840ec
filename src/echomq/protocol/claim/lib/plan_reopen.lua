-- Return up to 100 lanes that a rate limit or timed pause took off the ring, and whose wait is over. Call this before
-- loading any lane. `limits` is the result of load_lane_limits.
--
-- A claim treats them as the end of the ring, and moves them there.
local function plan_reopen(base, limits)
  if not (limits and limits.has_throttled) then
    return {}
  end
  local groups = redis.call('ZRANGE', base .. 'throttled', '-inf', limits.now, 'BYSCORE', 'LIMIT', 0, 100)
  for i = 1, #groups do
    limits.reopened[groups[i]] = true
  end
  return groups
end
