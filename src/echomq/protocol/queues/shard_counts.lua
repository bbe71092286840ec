-- shard_counts: Read the shard counts stored in one shard, and optionally replace them.
--
-- Keys:
--   meta      queue settings (hash)
--   base      the queue's key prefix
-- Args:
--   expected  the value to replace, or empty if none is stored
--   counts    the new value, or empty to change nothing
-- Reply:
--   `[counts, in_use]`: the stored value or empty, and 1 if the shard had jobs, settings or completions before the call
--
-- The value lists every count that the queue has had, oldest first and separated by spaces.

local stored = redis.call('HGET', meta_key, 'shards') or ''
local in_use = redis.call(
  'EXISTS', meta_key, base_key .. 'pending', base_key .. 'active', base_key .. 'schedule', base_key .. 'dead',
  base_key .. 'ring', base_key .. 'lanes', base_key .. 'paused', base_key .. 'glimit', base_key .. 'gweight',
  base_key .. 'gdefaults', base_key .. 'grate', base_key .. 'schedules', base_key .. 'metrics:completed',
  base_key .. 'backlog'
)
if counts ~= '' and stored == expected then
  -- HDEL first, so that HSET succeeds at maxmemory.
  redis.call('HDEL', meta_key, 'shards')
  redis.call('HSET', meta_key, 'shards', counts)
  stored = counts
end
return { stored, math.min(in_use, 1) }
