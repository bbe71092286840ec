-- Validate a counter that the caller has read from a hash, and return it as a number, or nil if the field is missing.
--
-- `text` is the stored value. If it is not an integer, the script fails with an error that names `key` and `field`. A
-- script cannot roll back, so call this before the first write.
--@use parse_counter
local function check_counter(key, field, text)
  local number = text and parse_counter(text)
  if text and not number then
    --@use bad_counter_message
    error({ err = bad_counter_message(key, field) })
  end
  return number or nil
end
