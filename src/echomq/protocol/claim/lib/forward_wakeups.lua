-- Forward the wake-ups that the caller did not use, unless tokens are already queued.
--
-- `wakeups` is the token that woke the caller, or `beat` after a timeout; an unrecognized token counts as 1. `left` is
-- the known backlog. The remainder is split into two tokens, so workers wake exponentially while the list stays short.
--@use parse_counter
local function forward_wakeups(wake_key, wake_length, wakeups, claimed, left)
  local rest
  if wakeups == 'beat' then
    rest = claimed > 0 and math.min(left, 1000) or 0
  else
    local parsed = parse_counter(wakeups)
    rest = (parsed and parsed >= 1 and parsed <= 1000000 and parsed or 1) - math.max(claimed, 1)
  end
  if rest <= 0 or wake_length > 0 then
    return
  end
  local half = math.floor(rest / 2)
  redis.call('LPUSH', wake_key, rest - half)
  if half > 0 then
    redis.call('LPUSH', wake_key, half)
  end
end
