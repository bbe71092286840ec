-- register_queues: Add up to 1000 queues to the registry, or mark them as used.
--
-- Keys:
--   queues  queue names by time of last use (zset)
-- Args:
--   {name}  the application's name for the queue, prefixed with any namespace as in the keys
-- Reply:
--   `count`: queues that were not registered before
--
-- Producers and workers register the queues that they use, so that tools can list the queues without scanning keys.
-- Beyond 10000 queues, the queues that have been unused for longest are dropped.
--@use now_ms
--@use trim_lowest

if #ARGV - more_args_at >= 1000 then
  return redis.error_reply('ERR register_queues takes at most 1000 names')
end
local now, entries = now_ms(), {}
for i = more_args_at, #ARGV do
  entries[#entries + 1], entries[#entries + 2] = now, ARGV[i]
end
local added = entries[1] and redis.call('ZADD', queues_key, unpack(entries)) or 0
if added > 0 then
  trim_lowest(queues_key, 10000)
end
return added
