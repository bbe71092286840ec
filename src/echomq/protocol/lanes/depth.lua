-- depth: Count the jobs waiting in a lane.
--
-- Keys:
--   lane  ready jobs of the lane (zset)
-- Reply:
--   `count`: size of the lane

return redis.call('ZCARD', lane_key)
