-- Scripts that delete old data would delete too much if the server's clock jumped forward. A worker therefore checks
-- the clock with `check_clock` first, and passes the server time of that check as `checked`.
--
-- Return whether `now` is more than 10 seconds after that check. The clock may then have jumped in between, so the
-- script must delete nothing. Pass the same `now` that decides what is deleted. Without `checked`, this returns false.
--@use parse_int
local function is_check_outdated(checked, now)
  return checked ~= nil and checked ~= '' and now > parse_int('checked_ms', checked, 0) + 10000
end
