-- reserve_start: Count a job against the rate limits at the time of its start instead of its claim.
--
-- Keys:
--   job      job row (hash)
--   meta     queue settings (hash)
--   base     the queue's key prefix
-- Args:
--   token    fencing token from the claim
--   held_ms  time since the claim
-- Reply:
--   `wait_ms`: how long the job must wait before it starts; 0 if the token is stale
--   `nil`: neither the queue nor any of its lanes has a rate limit
--   `WRONGTYPE`: a key has the wrong type
--
-- A claim takes a permit from the token buckets of the queue and the lane. Jobs that then wait inside a worker could
-- start together and exceed the rate, so the worker exchanges their permits for current ones. An empty bucket is
-- overdrawn, so the job goes ahead of those that have not been claimed yet.
--@use load_attempt
--@use parse_int
--@use now_ms
--@use load_queue_throttle
--@use load_lane_limits
--@use return_permit
--@use read_key

local held, now = parse_int('held_ms', held_ms, 0), now_ms()
local job, status, rejection = load_attempt(job_key, token, 'group')
if not job then
  return status == 'broken' and rejection or 0
end
local lane_limits = load_lane_limits(base_key, now)
local lane_throttle = lane_limits and job.group and lane_limits.read_throttle(job.group) or nil
local queue_throttle = load_queue_throttle(base_key, read_key('HGET', meta_key, 'rate'), nil, now)
if not queue_throttle and not (lane_limits and (lane_limits.rate or redis.call('EXISTS', base_key .. 'grate') > 0)) then
  return false
end

local wait_ms = 0
for _, throttle in pairs({ queue_throttle, lane_throttle }) do
  if throttle.rate then
    return_permit(throttle, held)
    wait_ms = math.max(wait_ms, (throttle.refill_at() or now) - now)
    throttle.spend(1)
    redis.call('DEL', throttle.key) -- It is allowed at maxmemory, and so is every write after the first.
    throttle.save()
  end
end
return wait_ms
