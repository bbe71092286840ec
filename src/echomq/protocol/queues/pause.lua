-- pause: Pause the queue.
--
-- Keys:
--   meta  queue settings (hash)
-- Reply:
--   `1`: paused
--
-- Workers fetch no jobs from the queue until `resume`. Active jobs keep running, and producers can still enqueue.
--@use read_key

read_key('HLEN', meta_key) -- type check
-- HDEL first, so that HSET succeeds at maxmemory.
redis.call('HDEL', meta_key, 'paused')
redis.call('HSET', meta_key, 'paused', '1')
return 1
