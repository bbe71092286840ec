-- reserve_token: Take the next permit of a named rate limit, unless it is too far off.
--
-- Keys:
--   bucket       state of the rate limit (string)
-- Args:
--   rate         `<count> <period_ms> <burst>`
--   max_wait_ms  take the permit only if it is due within this time
-- Reply:
--   `wait_ms`: time until the next permit is due
--
-- This is a token bucket for `app.shared()`, which all processes of an application share and which belongs to no queue.
-- A caller can reserve a permit that is not due yet, and then waits for `wait_ms` before it acts. If `wait_ms` exceeds
-- `max_wait_ms`, no permit was taken.
--@use parse_int
--@use now_ms
--@use load_throttle
--@use read_key

local max_wait, now = parse_int('max_wait_ms', max_wait_ms, 0), now_ms()
local text = read_key('GET', bucket_key) or ''
local saved_at, stored, full_at = string.match(text, '^@(%d+) (.*) (%d+)$')
-- The value is `@<time of the write> <bucket> <time when full>`. Reservations can put the last time arbitrarily far
-- ahead, so only a write in the future shows that the clock has gone back. Move the bucket back by the same amount.
if saved_at then
  text = string.format('%s %.0f', stored, full_at - math.max(saved_at - now, 0))
end
local throttle = load_throttle(bucket_key, rate, nil, now, true, text)
if not throttle then
  return redis.error_reply('ERR rate must be a count, a period and a burst')
end
throttle.is_converted = throttle.is_converted or tonumber(saved_at or '0') > now
local wait_ms = throttle.opens_at() - now
local is_taken = wait_ms <= max_wait
-- A bucket that was stored with another rate or a later time has been converted, and must be saved in any case.
if is_taken or throttle.is_converted then
  throttle.spend(is_taken and 1 or 0)
  -- DEL first: it is allowed at maxmemory, and so is every write after the first.
  redis.call('DEL', bucket_key)
  throttle.save(string.format('@%.0f ', now))
end
return wait_ms
