-- depth: Count the jobs waiting in a lane.
--
-- Keys:
--   lane  ready jobs of the lane (zset)
-- Reply:
--   `count`: size of the lane
--
-- A *lane* holds the ready jobs of one group, usually a tenant. Its active and delayed jobs are not counted.
--@use read_key

return read_key('ZCARD', lane_key)
