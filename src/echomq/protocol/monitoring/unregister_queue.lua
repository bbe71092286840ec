-- unregister_queue: Remove a queue from the registry.
--
-- Keys:
--   queues  queue names by time of last use (zset)
-- Args:
--   name    the queue name as in the keys of shard 0
-- Reply:
--   `1`: removed
--   `0`: it was not registered

return redis.call('ZREM', queues_key, name)
