-- erase_records: Replace a batch of the history with one that lacks some jobs, and remove their tags.
--
-- Keys:
--   base      the queue's key prefix
-- Args:
--   number    the number of the batch, or 0 to only remove tags
--   old       the records that the caller has read
--   new       the records to store
--   {tagged}  members of `tags:due`
-- Reply:
--   `1`: replaced, or the batch does not exist
--   `0`: the batch has changed; read it again
--
-- An operator's *erasure* removes every trace of some jobs, for example to delete personal data. The history stores
-- completed jobs in batches, each an opaque string in `history:<number>`. The client reads a batch, removes the erased
-- jobs from it, and stores the rest with this compare-and-set.
--
-- A member of `tags:due` names one job's searchable tags, as in `order:7 JOB1`. A search finds a completed job through
-- its record or its tags. Both are removed in one call, so that an interrupted erasure leaves both or neither.
--@use unindex_tags
--@use read_key

local key = base_key .. 'history:' .. number
local stored = read_key('GET', key)
if stored and stored ~= old then
  return 0
end
-- This ZREM removes nothing. It is allowed at maxmemory, and so is every write after the first.
redis.pcall('ZREM', base_key .. 'tags', '')
unindex_tags(base_key, more_args_at)
if stored then
  redis.call('SET', key, new, 'KEEPTTL')
end
return 1
