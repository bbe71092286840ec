-- list_move_targets: List the queues and shards to which jobs have been moved.
--
-- Keys:
--   moved_to  the last 256 targets by the time of their last move (zset)
-- Reply:
--   `[name, ...]`: wire names

return redis.call('ZRANGE', moved_to_key, 0, 255)
