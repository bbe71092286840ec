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
-- A filter finds a completed job through its record or its tags, so an interruption must leave both or neither.
--@use unindex_tags
--@use read_key

local key = base_key .. 'history:' .. number
local stored = read_key('GET', key)
if stored and stored ~= old then
  return 0
end
redis.pcall('ZREM', base_key .. 'tags', '') -- allowed at maxmemory, and so is every write after the first
unindex_tags(base_key, more_args_at)
if stored then
  redis.call('SET', key, new, 'KEEPTTL')
end
return 1
