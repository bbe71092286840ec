-- is_paused: Check whether the queue is paused.
--
-- Keys:
--   meta  queue settings (hash)
-- Reply:
--   `value`: any string if paused, otherwise null
--
-- The script `claim` ignores a pause, so a client calls this first. `take`, which echomq's workers use to fetch jobs,
-- checks the flag itself.
--@use read_key

return read_key('HGET', meta_key, 'paused')
