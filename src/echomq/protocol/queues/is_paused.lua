-- is_paused: Check whether the queue is paused.
--
-- Keys:
--   meta  queue settings (hash)
-- Reply:
--   `value`: any string if paused, otherwise null
--
-- Call this before `claim`. `take` checks the flag itself.
--@use read_key

return read_key('HGET', meta_key, 'paused')
