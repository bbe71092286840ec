-- Validate a concurrency or backlog limit that the caller has read from a hash, and return it as a number, or nil if
-- the field is missing.
--
-- `text` is the stored value, which may be an integer of any size. Any other value fails the script with an error that
-- names `key` and `field`.
--@use parse_setting
local function check_limit(key, field, text)
  local limit = text and parse_setting(text)
  if text and not limit then
    --@use bad_counter_message
    error({ err = bad_counter_message(key, field) })
  end
  return limit or nil
end
