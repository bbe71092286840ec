-- Return the caller's next cron tick if it is also the next tick on the server clock, otherwise nil.
--
-- The caller computed next_ms as the first tick after after_ms, so it is valid when after_ms <= now < next_ms.
--@use parse_int
local function verify_next_tick(after_ms, next_ms, now)
  if after_ms == '' or next_ms == '' then
    return nil
  end
  local after, tick = parse_int('after_ms', after_ms, 0), parse_int('next_ms', next_ms, 0)
  return after <= now and now < tick and tick or nil
end
