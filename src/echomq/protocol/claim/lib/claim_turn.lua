-- claim_turn claims and returns jobs from one lane: the first on the ring that has any to claim. It implements the base
-- protocol's gclaim, gwclaim and gbclaim. Workers use `take` instead, which serves many lanes at once.
--
-- `share_of(lane)` is the maximum number of jobs. Stale ring entries are dropped and corrupt lanes move to the tail.
-- Reads at most 100 ring entries and 1000 rows.
--@use now_ms
--@use adjust_in_flight
--@use is_serviceable
--@use walk_ring
--@use serve_oldest
--@use remove_consumed
--@use rotate_ring
--@use lease_jobs
--@use flush_lanes
--@use claimable_count
--@use try_read
--@use load_queue_throttle
--@use plan_reopen
-- Choose the jobs without writing. Returns the names to push back onto the ring, and the lanes that were examined.
local function plan_turn(base, walk, plan, share_of)
  local tail, visited = {}, {}
  while #plan.jobs == 0 and plan.reads > 0 do
    local lane = next_lane(walk)
    if not lane then
      break
    elseif not lane.visited then
      visited[#visited + 1] = lane
      lane.visited = true
      if lane.corruption then
        tail[#tail + 1] = lane.group
      elseif is_serviceable(lane) then
        local share = math.min(share_of(lane), claimable_count(lane), plan.capacity)
        lane.width = share
        local served = serve_oldest(base, lane, share, plan)
        if served > 0 then
          adjust_in_flight(lane, served)
        end
        lane.on_ring = is_serviceable(lane)
        if lane.on_ring and served > 0 then
          tail[#tail + 1] = lane.group
        elseif lane.on_ring then
          -- The read budget ran out before a job was found. The next call continues with this lane.
          walk.passed = walk.passed - 1
        end
      end
    end
  end
  return tail, visited
end

local function claim_turn(base, ring_key, active_key, lease, share_of)
  local rate, paused_until = unpack(try_read('HMGET', base .. 'meta', 'rate', 'paused_until') or {})
  local throttle = load_queue_throttle(base, rate, paused_until)
  local capacity = throttle and math.min(throttle.left, 1000) or 1000
  if capacity == 0 then
    return {}
  end
  local length = redis.call('LLEN', ring_key)
  redis.call('ZCARD', active_key) -- type check
  local plan = { jobs = {}, invalid = {}, reads = 1000, interleave = false, capacity = capacity }
  local reopened = plan_reopen(base)
  local walk = walk_ring(base, ring_key, math.min(length + #reopened, 100), 1, length, reopened)
  local tail, visited = plan_turn(base, walk, plan, share_of)
  local apply_cleanup
  if #plan.invalid > 0 then
    --@use plan_cleanup
    apply_cleanup = select(3, plan_cleanup(base, plan.invalid))
  end

  for i = 1, #visited do
    remove_consumed(visited[i])
  end
  rotate_ring(walk, tail)
  if #plan.jobs > 0 then
    lease_jobs(base, active_key, plan.jobs, now_ms() + lease)
  end
  if throttle then
    throttle.spend(#plan.jobs)
    throttle.save()
  end
  if apply_cleanup then
    apply_cleanup()
  end
  flush_lanes(base)
  return plan.jobs
end
