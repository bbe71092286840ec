-- Validate the rate argument of a script that sets a rate limit, and return it unchanged. `name` is for the error.
--
-- A rate is `<count> <period_ms> <burst>`: `10 1000 5` allows 10 jobs per second, and 5 at once. The bounds keep the
-- token bucket's arithmetic exact. `keep` (leave the limit as it is) and the empty string (clear the setting) are also
-- valid.
local function parse_rate(name, text)
  local count, period, burst = string.match(text, '^([1-9]%d*) ([1-9]%d*) ([1-9]%d*)$')
  if text == 'keep' or text == '' or (count and tonumber(count) <= 1e12 and burst * period <= 5e14) then
    return text
  end
  error({ err = 'ERR ' .. name .. ' must be a count, a period in ms and a burst, separated by spaces' })
end
