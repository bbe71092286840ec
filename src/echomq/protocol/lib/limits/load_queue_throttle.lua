-- Load the queue's throttle from the `rate` and `paused_until` fields of `meta`, or return nil if it has none.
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
