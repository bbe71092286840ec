-- Read a hash counter (0 if missing). Returns nil and an error message if a later HINCRBY would fail.
--@use parse_counter
--@use try_read
local function load_counter(key, field)
  local text, corruption = try_read('HGET', key, field)
  if not text then
    return not corruption and 0 or nil, corruption
  end
  local number = parse_counter(text)
  if number then
    return number
  end
  --@use bad_counter_message
  return nil, bad_counter_message(key, field)
end
