-- Parse the `unique` field of a schedule into its did, rule and period. Returns nil if it is invalid.
local function parse_unique(text)
  local did, rule, period = string.match(text, '^([0-9A-Za-z._+-]+) (%l+) (%d+)$')
  if did and #did <= 255 and #period <= 13 and (rule == 'finished' or rule == 'started' or rule == 'debounce') then
    return did, rule, tonumber(period)
  end
  return nil
end
