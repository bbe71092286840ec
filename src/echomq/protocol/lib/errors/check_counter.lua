-- Return the number in `text`, which was read from this field of a hash, or nil if the field is missing. If it is not
-- an integer, fail the call with an error that names the key.
--@use parse_counter
local function check_counter(key, field, text)
  local number = text and parse_counter(text)
  if text and not number then
    --@use bad_counter_message
    error({ err = bad_counter_message(key, field) })
  end
  return number or nil
end
