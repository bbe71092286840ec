-- Validate a rate argument, raising ERR unless it is `keep`, empty or "<count> <period_ms> <burst>".
local function parse_rate(name, text)
  local count, period, burst = string.match(text, '^([1-9]%d*) ([1-9]%d*) ([1-9]%d*)$')
  if text == 'keep' or text == '' or (count and tonumber(count) <= 1e12 and burst * period <= 5e14) then
    return text
  end
  error({ err = 'ERR ' .. name .. ' must be a count, a period in ms and a burst, separated by spaces' })
end
