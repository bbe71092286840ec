-- pause: Pause the queue.
--
-- Keys:
--   meta  queue settings (hash)
-- Reply:
--   `1`: paused
--
-- Active jobs keep running.
--@use read_key

read_key('HLEN', meta_key) -- type check
-- HDEL first, so that HSET succeeds at maxmemory.
redis.call('HDEL', meta_key, 'paused')
redis.call('HSET', meta_key, 'paused', '1')
return 1
