-- Validate a backlog limit, the maximum number of waiting jobs, that the caller has read as `text` from a hash field.
--
-- Returns nil for no limit: a missing field, `unlimited`, or a number below 1. A malformed value fails the script with
-- an error that names `key` and `field`.
--@use check_limit
local function check_max_backlog(key, field, text)
  local limit = text ~= 'unlimited' and check_limit(key, field, text)
  return limit and limit > 0 and limit or nil
end
