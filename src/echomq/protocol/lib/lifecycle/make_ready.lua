-- Add a job to its lane, or to the flat set if `group` is nil, at the priority in its row.
--
-- The row must exist. Requires flush_lanes.
--@use parse_priority
--@use add_to_lane
--@use changes
local function make_ready(base, id, job_key, group, lane)
  local priority = parse_priority(redis.call('HGET', job_key, 'priority'))
  if group then
    add_to_lane(lane, id, priority)
  else
    redis.call('ZADD', base .. 'pending', 0 - priority, id)
    changes.flat = changes.flat + 1
  end
  redis.call('HSET', job_key, 'state', 'pending')
end
