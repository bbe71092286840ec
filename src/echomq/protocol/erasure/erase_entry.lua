-- erase_entry: Replace an entry of a list with one that lacks a job's data.
--
-- Keys:
--   list  the audit log, `notices:discards` or `flow:rejected` (list)
-- Args:
--   old   the entry that the caller has read
--   new   the entry to store
-- Reply:
--   `1`: replaced
--   `0`: the list no longer has the entry
--@use read_key

local length = read_key('LLEN', list_key)
local index = redis.call('LPOS', list_key, old)
if not index then
  return 0
end
redis.call('LTRIM', list_key, 0, length) -- allowed at maxmemory, unlike a first LSET
redis.call('LSET', list_key, index, new)
return 1
