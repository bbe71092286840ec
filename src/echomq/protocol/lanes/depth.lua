-- depth: Count the jobs waiting in a lane.
--
-- Keys:
--   lane  ready jobs of the lane (zset)
-- Reply:
--   `count`: size of the lane
--@use read_key

return read_key('ZCARD', lane_key)
