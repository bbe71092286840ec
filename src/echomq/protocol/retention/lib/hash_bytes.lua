-- Estimate the memory of a hash, such as a dead job, so that workers can keep old records within a memory budget.
-- Managed servers may not have MEMORY USAGE, so this adds up the contents. It assumes an overhead of 150 bytes for the
-- key, and 20 for each field name and each value. A missing or corrupt key counts as 0.
--@use try_read
local function hash_bytes(key)
  local items = try_read('HGETALL', key) or {}
  local bytes = #items > 0 and 150 or 0
  for i = 1, #items do
    bytes = bytes + #items[i] + 20
  end
  return bytes
end
