-- A schedule can enqueue unique jobs, which share a key that one job holds at a time. `register_schedule` and
-- load_schedule use this to parse the schedule's `unique` field, such as `3fa9 finished 60000`.
--
-- Returns the key (`did`, for deduplication id), the rule for how long a job holds the key, and a period in ms. Returns
-- nil if the text is invalid.
local function parse_unique(text)
  local did, rule, period = string.match(text, '^([0-9A-Za-z._+-]+) (%l+) (%d+)$')
  if did and #did <= 255 and #period <= 13 and (rule == 'finished' or rule == 'started' or rule == 'debounce') then
    return did, rule, tonumber(period)
  end
  return nil
end
