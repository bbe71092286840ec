-- Return the backlog limit that was read from this field of a hash, or nil for none. A malformed one fails the call.
--@use parse_setting
local function check_max_backlog(key, field, text)
  if not text or text == 'unlimited' then
    return nil
  end
  local limit = parse_setting(text)
  if not limit then
    --@use bad_counter_message
    error({ err = bad_counter_message(key, field) })
  end
  return limit > 0 and limit or nil
end
