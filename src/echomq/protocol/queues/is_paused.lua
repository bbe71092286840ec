-- is_paused: Check whether the queue is paused.
--
-- Keys:
--   meta  queue settings (hash)
-- Reply:
--   `value`: any string if paused, otherwise null
--
-- Call this before `claim`. `claim_many` and `take` check the flag themselves.

return redis.call('HGET', meta_key, 'paused')
