-- Choose up to `capacity` jobs for `take`, from the lanes and the flat set in turn, without writing. This is the
-- general case, for when the faster plan_flat and plan_equal_turns do not apply.
--
-- The hash `rota` says where the last take stopped (see save_rotation). `reopened` lists the lanes that a limit has
-- stopped holding back, and is nil if the queue has no saved rotation or lane settings. The return values are:
--
--   jobs          the reply entries of the chosen jobs
--   has_backlog   whether claimable jobs will be left
--   commit()      removes the jobs from their sets and saves the rotation. It returns `has_backlog` again, since a
--                 cleanup can change that, and may return the `count_lane_jobs` function of forward_wakeups.
--   corrupt       the ids that `commit` dead-letters
--@use parse_counter
--@use or_raise
--@use try_read
--@use is_serviceable
--@use walk_ring
--@use plan_rotation
--@use remove_consumed
--@use rotate_ring
--@use save_rotation
--@use flush_lanes
--@use claimable_count
local function plan_any_turns(base, ring_key, pending_key, capacity, reopened)
  local stored, fresh_next = {}, false
  if reopened then
    stored.flat, stored.turn, stored.left = unpack(or_raise(try_read('HMGET', base .. 'rota', 'flat', 'turn', 'left')))
    fresh_next = or_raise(try_read('SISMEMBER', base .. 'fresh_next', '')) == 1
  end
  reopened = reopened or {}
  local stored_length, depth = redis.call('LLEN', ring_key), redis.call('ZCARD', pending_key)
  local length = stored_length + #reopened
  local flat = {
    key = pending_key, group = false, name = '', weight = 1, depth = depth, size = depth, served = 0, oldest = 1,
    fresh_next = fresh_next, was_fresh_next = fresh_next, visited = false, ids = {}, width = 1,
  }
  local flat_at, left_of_turn = stored.flat and parse_counter(stored.flat), stored.left and parse_counter(stored.left)
  local resumes_turn = stored.turn and left_of_turn and left_of_turn >= 1
  local rotation = {
    base = base,
    walk = walk_ring(base, ring_key, math.min(length, capacity + 100), math.min(capacity, 16), stored_length, reopened),
    length = length,
    flat = flat,
    flat_at = flat_at and flat_at >= 0 and math.min(flat_at, length) or length,
    turn = resumes_turn and stored.turn or nil,
    left = resumes_turn and math.min(left_of_turn, 1000) or nil,
    capacity = capacity,
  }
  local plan = { jobs = {}, invalid = {}, reads = capacity + 100, interleave = true }
  plan_rotation(rotation, plan)
  local visited, tail = rotation.visited, rotation.tail
  local has_backlog = flat.depth + length - rotation.walk.passed + #tail > rotation.corrupt
  local corrupt, moved, apply_cleanup = nil, 0, nil
  if #plan.invalid > 0 then
    --@use plan_cleanup
    corrupt, moved, apply_cleanup = plan_cleanup(base, plan.invalid)
  end

  local function count_lane_jobs()
    local sum = 0
    for _, lane in ipairs(visited) do
      if lane.group and lane.served > 0 and is_serviceable(lane) then
        sum = sum + claimable_count(lane) - 1
      end
    end
    return sum
  end

  local function commit()
    visited[#visited + 1] = flat
    for i = 1, #visited do
      remove_consumed(visited[i])
    end
    rotate_ring(rotation.walk, tail)
    save_rotation(base, rotation, stored)
    if apply_cleanup then
      apply_cleanup()
    end
    flush_lanes(base)
    if moved > 0 then
      has_backlog = redis.call('ZCARD', pending_key) + redis.call('LLEN', ring_key) > rotation.corrupt
    end
    return has_backlog, count_lane_jobs
  end
  return plan.jobs, has_backlog, commit, corrupt
end
