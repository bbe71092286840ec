-- Forward the wake-ups that the caller did not use, unless some are already queued.
--
-- `wakeups` is the wake-up that the caller received, or `beat` after a timeout; an unrecognized one counts as 1. A
-- `beat` stands for the known backlog: the flat set, one job for each lane on the ring, and `count_lane_jobs()` further
-- jobs in the lanes just served. The remainder is split into two wake-ups, so workers wake exponentially while the list
-- stays short.
--@use parse_counter
local function forward_wakeups(base, wakeups, claimed, count_lane_jobs)
  local wake_key, rest = base .. 'wake', nil
  if redis.call('LLEN', wake_key) > 0 then
    return
  end
  if wakeups == 'beat' then
    local left = redis.call('ZCARD', base .. 'pending') + redis.call('LLEN', base .. 'ring')
    rest = claimed > 0 and math.min(left + (count_lane_jobs and count_lane_jobs() or 0), 1000) or 0
  else
    local parsed = parse_counter(wakeups)
    rest = (parsed and parsed >= 1 and parsed <= 1000000 and parsed or 1) - math.max(claimed, 1)
  end
  if rest <= 0 then
    return
  end
  local half = math.floor(rest / 2)
  redis.call('LPUSH', wake_key, rest - half)
  if half > 0 then
    redis.call('LPUSH', wake_key, half)
  end
end
