-- Fail the call for a hash field that should hold a rate. Ignoring the field would switch the limit off.
local function reject_rate(key, field)
  error({ err = 'ERR the field ' .. field .. ' of ' .. key .. ' is not a valid rate' })
end
