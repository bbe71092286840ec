-- gdrain: Delete one batch of a lane's waiting jobs, in set order.
--
-- Keys:
--   base     the queue's key prefix
--   lane     ready jobs of the lane (zset)
--   ring     lanes that can start a job, in turn order (list)
-- Args:
--   group    lane name
--   [limit]  maximum jobs, 1 to 1000 (default 1000)
-- Reply:
--   `count`: jobs deleted; call again if it equals the limit
--   `WRONGTYPE`: a key has the wrong type
--
-- An operator calls this to empty a lane. A lane that becomes empty leaves the ring.
--
-- Active jobs and the lane's settings are not affected. If a deleted job has a flow parent, the parent treats the job
-- as failed. Jobs with outstanding undos stay.
--@use list_drainable
--@use discard_job
--@use parse_limit
--@use load_lane
--@use call_in_chunks
--@use flush_lanes

local max_count = parse_limit('limit', limit, 1000)
local lane = load_lane(base_key, group)
local ids = list_drainable(base_key, lane_key, max_count)
call_in_chunks('ZREM', lane_key, ids)
lane.depth = lane.depth - #ids
for i = 1, #ids do
  discard_job(base_key, ids[i], { reason = 'removed' })
end
-- flush_lanes updates the ring from the lane's new `depth`, its number of ready jobs.
flush_lanes(base_key)
return #ids
