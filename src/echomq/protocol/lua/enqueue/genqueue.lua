-- genqueue: Add a job to a lane.
--
-- Keys:
--   job             job row (hash)
--   lane            ready jobs of the lane (zset)
--   ring            serviceable lanes in turn order (list)
--   paused          paused lanes (set)
--   glimit          concurrency limit per lane (hash)
--   gactive         active job count per lane (hash)
--   wake            wake-up tokens (list)
--   [lanes]         registry of lanes with jobs (zset)
-- Args:
--   id              job id
--   payload         opaque bytes
--   group           lane name
--   [max_attempts]  the job's own attempt limit, or empty
--   [priority]      -100 to 100, or empty for 0
-- Reply:
--   `1`: enqueued
--   `0`: a job with this id exists
--   `["full", group, backlog, limit]`: the backlog of that lane, or of the queue if it is empty, is at its limit
--   `EMQKIND`: an id does not start with JOB
--   `WRONGTYPE`: a key has the wrong type
--
-- Without the `lanes` key, the lane is not registered and a worker is only woken if the lane enters the ring.
--@use queue_base
--@use or_raise
--@use load_lane
--@use add_to_lane
--@use create_job
--@use flush_lanes

local base = queue_base(job_key, id)
local reply, fields, attempt_limit, job_priority, may_be_limited =
  check_new_job(job_key, id, max_attempts, priority, base .. 'backlog')
if reply then
  return reply
end
local lane = or_raise(load_lane(base, group))
if may_be_limited then
--@use check_backlog
  local rejection = check_backlog(base, group)
  if rejection then
    return rejection
  end
end

add_to_lane(lane, id, job_priority)
create_job(job_key, fields, 'pending', payload, attempt_limit, group, job_priority)
flush_lanes(base, not lanes_key)
return 1
