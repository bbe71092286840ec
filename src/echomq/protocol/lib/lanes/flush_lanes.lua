-- Scripts load lanes with load_lane and track their changes in memory. This writes what follows from those changes, and
-- wakes idle workers for the jobs that have become claimable. Call it once, after the script's other writes.
--
-- It updates the counts of active jobs (`gactive`), the ring, `throttled` and the index of lanes with jobs (`lanes`).
-- With `base_only`, it follows the base protocol: no index, and one wake-up for each lane that enters the ring.
--
-- LREM searches from the tail, where the most recently served lane is. Corrupt keys are left untouched.
--@use load_lane
--@use try_read
--@use claimable_count
--@use changes
local function flush_lanes(base, base_only)
  if #loaded_lanes == 0 and changes.flat == 0 and not changes.capacity then
    return
  end
  --@use call_in_chunks
  --@use push_wakeups
  local ring_key, wakeups = base .. 'ring', changes.flat
  local counts, idle, entering, to_register, to_unregister = {}, {}, {}, {}, {}
  for i = 1, #loaded_lanes do
    local lane = loaded_lanes[i]
    local group, depth, in_flight = lane.group, lane.depth, lane.in_flight
    if lane.dirty and in_flight > 0 then
      counts[#counts + 1], counts[#counts + 2] = group, in_flight
    elseif lane.dirty then
      idle[#idle + 1] = group
    end
    if lane.corruption then
      if lane.shrunk and depth == 0 and not lane.ring_corrupt then
        redis.call('LREM', ring_key, -1, group)
      end
    else
      local claimable = claimable_count(lane)
      if claimable > lane.was_claimable then
        wakeups = wakeups + claimable - lane.was_claimable
      end
      if claimable > 0 and not lane.on_ring then
        entering[#entering + 1] = group
      elseif claimable == 0 and lane.on_ring then
        redis.call('LREM', ring_key, -1, group)
      end
      -- A parked worker must learn when the lane returns. `take` arranges that itself for the lanes that it visits.
      if lane_limits and lane_limits.flush(lane, claimable) and not lane.visited then
        wakeups = wakeups + 1
      end
    end
    local has_jobs = depth > 0 or (in_flight or 0) > 0
    if has_jobs ~= lane.registered and in_flight and not lane.set_corrupt and not registry_err then
      if has_jobs then
        to_register[#to_register + 1], to_register[#to_register + 2] = '0', group
      else
        to_unregister[#to_unregister + 1] = group
      end
    end
  end
  call_in_chunks('HDEL', base .. 'gactive', idle)
  call_in_chunks('HSET', base .. 'gactive', counts)
  call_in_chunks('RPUSH', ring_key, entering)
  if base_only then
    push_wakeups(base, #entering, #entering)
    return
  end
  call_in_chunks('ZADD', base .. 'lanes', to_register)
  call_in_chunks('ZREM', base .. 'lanes', to_unregister)
  if #to_unregister > 0 and (try_read('SCARD', base .. 'fresh_next') or 0) > 0 then
    call_in_chunks('SREM', base .. 'fresh_next', to_unregister)
  end
  -- Wake workers for slots freed under the queue's concurrency limit, if any jobs are waiting.
  local free_slots = changes.capacity and math.min(changes.ended, changes.capacity + changes.ended) or 0
  if
    free_slots > wakeups
    and (
      (try_read('ZCARD', base .. 'pending') or 0) > 0
      or (try_read('LLEN', ring_key) or 0) > 0
      or (try_read('ZCARD', base .. 'throttled') or 0) > 0
    )
  then
    wakeups = free_slots
  end
  push_wakeups(base, #entering, wakeups)
end
