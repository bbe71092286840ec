-- Like check_counter, but for a concurrency or backlog limit, which may be an integer of any size.
--@use parse_setting
local function check_limit(key, field, text)
  local limit = text and parse_setting(text)
  if text and not limit then
    --@use bad_counter_message
    error({ err = bad_counter_message(key, field) })
  end
  return limit or nil
end
