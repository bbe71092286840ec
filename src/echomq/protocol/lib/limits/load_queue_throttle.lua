-- Load the rate limit and the timed pause of a whole queue as one *throttle*, which tells a claim how many jobs may
-- start now (see load_throttle). Returns nil if neither applies.
--
-- The caller has read `rate` and `paused_until` from the queue's hash `meta`. A malformed rate fails the script.
--@use parse_counter
--@use now_ms
--@use load_throttle
local function load_queue_throttle(base, rate, paused_until, now)
  if not (rate or paused_until) then
    return nil
  end
  local throttle = load_throttle(base .. 'bucket', rate, paused_until and parse_counter(paused_until), now or now_ms())
  if rate and not (throttle and throttle.rate) and rate ~= 'unlimited' then
    --@use reject_rate
    reject_rate(base .. 'meta', 'rate')
  end
  return throttle
end
