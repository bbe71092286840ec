-- Fail the script because a hash field that should hold a rate limit, `<count> <period_ms> <burst>`, is malformed.
-- Ignoring the field would silently switch the limit off.
local function reject_rate(key, field)
  error({ err = 'ERR the field ' .. field .. ' of ' .. key .. ' is not a valid rate' })
end
