-- Estimate the memory of a hash. Managed servers may not have MEMORY USAGE.
--@use try_read
local function hash_bytes(key)
  local items = try_read('HGETALL', key) or {}
  local bytes = #items > 0 and 150 or 0
  for i = 1, #items do
    bytes = bytes + #items[i] + 20
  end
  return bytes
end
