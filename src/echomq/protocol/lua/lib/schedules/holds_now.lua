-- holds_now(after_ms, next_ms, now): the first tick after now of a cron text, if the caller knows it; else nil.
--
-- The caller computed next_ms as the first tick after after_ms, which it took for now. With after_ms <= now < next_ms it
-- is the first one after now as well (docs/wire.md, Schedules). Empty arguments hold for nothing.
--@use whole
local function holds_now(after_ms, next_ms, now)
  if after_ms == '' or next_ms == '' then
    return nil
  end
  local after, tick = whole('after_ms', after_ms, 0), whole('next_ms', next_ms, 0)
  return after <= now and now < tick and tick or nil
end
