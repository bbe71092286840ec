-- claim_turn claims and returns jobs from one lane: the first on the ring that has any to claim. It implements the base
-- protocol's gclaim, gwclaim and gbclaim. Workers use `take` instead, which serves many lanes at once.
--
-- `share_of(lane)` is the maximum number of jobs. Stale ring entries are dropped and corrupt lanes move to the tail.
-- Reads at most 100 ring entries and 1000 rows.
--@use claimable_count
--@use load_lanes
--@use call_in_chunks
--@use now_ms
--@use adjust_in_flight
--@use serve_oldest
--@use lease_jobs
--@use flush_lanes
--@use try_read
--@use load_queue_throttle
--@use plan_reopen

-- Check whether a lane belongs on the ring: it has waiting jobs, is not paused and is below its limits.
local function is_serviceable(lane)
  return claimable_count(lane) > 0
end

-- A read-only iterator over the first `window` entries of the ring: walk_ring creates it and next_lane advances it.
--
-- Lanes are loaded in batches that start at `width` and double. `walk.passed` counts the consumed entries; decrement it
-- to leave an entry on the ring. The `reopened` lanes (see plan_reopen) follow the `stored` entries of the ring.
local function walk_ring(base, ring_key, window, width, stored, reopened)
  return {
    base = base,
    key = ring_key,
    window = window,
    width = width,
    passed = 0,
    from = 1,
    stop = 0,
    stored = stored,
    reopened = reopened,
  }
end

local function next_lane(walk)
  local passed = walk.passed
  if passed == walk.window then
    return nil
  elseif passed == walk.stop then
    walk.from, walk.stop = passed + 1, math.min(passed + walk.width, walk.window)
    local groups = redis.call('LRANGE', walk.key, passed, walk.stop - 1)
    for i = #groups + 1, walk.stop - passed do
      groups[i] = walk.reopened[passed + i - walk.stored]
    end
    walk.view = load_lanes(walk.base, groups)
    walk.width = walk.width * 2
  end
  walk.passed = passed + 1
  return lane_at(walk.base, walk.view, passed + 2 - walk.from)
end

-- Update the ring after a claim, given its iterator from walk_ring. Append the lanes that are no longer throttled, pop
-- those that the claim has passed, and append `tail`, the ones among them that get another turn.
local function rotate_ring(walk, tail)
  local ring_key, passed, reopened = walk.key, walk.passed, walk.reopened
  if #reopened > 0 then
    redis.call('ZREM', walk.base .. 'throttled', unpack(reopened))
    redis.call('RPUSH', ring_key, unpack(reopened))
  end
  if passed > 0 then
    redis.call('LPOP', ring_key, passed)
    call_in_chunks('RPUSH', ring_key, tail)
  end
end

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
  local plan = { jobs = {}, invalid = {}, reads = 1000, bytes = 0, interleave = false, capacity = capacity }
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
