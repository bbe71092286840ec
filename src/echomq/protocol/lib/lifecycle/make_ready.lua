-- Add a job to its lane, or to the flat set if `group` is nil, at the priority in its row.
--
-- The row must exist. `ready_at` is the time, if the job has waited. Call flush_lanes afterwards.
--@use parse_priority
--@use add_to_ready
local function make_ready(base, id, job_key, group, lane, ready_at)
  add_to_ready(base, id, group and lane, parse_priority(redis.call('HGET', job_key, 'priority')))
  redis.call('HSET', job_key, 'state', 'pending')
  if ready_at then
    redis.call('HSET', job_key, 'ready_at', ready_at)
  end
end
