-- unregister_queue: Remove a queue from the registry.
--
-- Keys:
--   queues  queue names by time of last use (zset)
-- Args:
--   name    the application's name for the queue, prefixed with any namespace as in the keys
-- Reply:
--   `1`: removed
--   `0`: it was not registered
--
-- The registry lets tools list the queues without scanning keys. A client calls this after it has deleted all data of a
-- queue. The queue is registered again when a producer or a worker next uses it.
--@use read_key

read_key('ZCARD', queues_key) -- type check
return redis.call('ZREM', queues_key, name)
