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
--
-- An operator's *erasure* removes every trace of some jobs, for example to delete personal data. The client finds a
-- list entry that mentions such a job, and passes a cleaned copy. The entry is looked up by its value, because its
-- index may have changed since the client read the list.
--@use read_key

local length = read_key('LLEN', list_key)
local index = redis.call('LPOS', list_key, old)
if not index then
  return 0
end
-- This LTRIM removes nothing. It is allowed at maxmemory, unlike LSET, and so is every write after the first.
redis.call('LTRIM', list_key, 0, length)
redis.call('LSET', list_key, index, new)
return 1
