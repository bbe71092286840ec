-- Return the backlog limit that was read from this field of a hash, or nil for none. A malformed one fails the call.
--@use check_limit
local function check_max_backlog(key, field, text)
  local limit = text ~= 'unlimited' and check_limit(key, field, text)
  return limit and limit > 0 and limit or nil
end
