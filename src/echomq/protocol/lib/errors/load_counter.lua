-- Read a counter from a hash field, or return 0 if the field is missing. A corrupt counter fails the script.
--
-- A script cannot roll back, so it calls this before its first write. A later HINCRBY of the field then cannot fail.
--@use check_counter
--@use read_key
local function load_counter(key, field)
  return check_counter(key, field, read_key('HGET', key, field)) or 0
end
