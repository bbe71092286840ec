-- Add a job to its lane, or to the flat set if `group` is nil. The row must exist. Requires flush_lanes.
--@use add_to_lane
--@use changes
local function make_ready(base, id, job_key, group, lane)
  if group then
    add_to_lane(lane, id)
  else
    redis.call('ZADD', base .. 'pending', 0, id)
    changes.flat = changes.flat + 1
  end
  redis.call('HSET', job_key, 'state', 'pending')
end
