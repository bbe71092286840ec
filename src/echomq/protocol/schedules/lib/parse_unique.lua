-- Parse a schedule's `unique` field, such as `3fa9 finished 60000`, into its jobs' unique key (`did`), the rule for how
-- long a job holds it, and a period in ms. Returns nil if it is invalid.
local function parse_unique(text)
  local did, rule, period = string.match(text, '^([0-9A-Za-z._+-]+) (%l+) (%d+)$')
  if did and #did <= 255 and #period <= 13 and (rule == 'finished' or rule == 'started' or rule == 'debounce') then
    return did, rule, tonumber(period)
  end
  return nil
end
