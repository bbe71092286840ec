-- Read a counter from a hash, or 0 if it is missing. A corrupt one fails the call, so a later HINCRBY cannot fail.
--@use check_counter
--@use read_key
local function load_counter(key, field)
  return check_counter(key, field, read_key('HGET', key, field)) or 0
end
