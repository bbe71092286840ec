-- plan_claim chooses up to `capacity` jobs for `take` from any queue, and returns a plan (see take.lua). Only the
-- plan's `commit` writes. `reopened` comes from plan_reopen, and `reports` is the argument of `take`.
--
-- There are two choices for each job: plan_shares picks the lane, and serve_lane picks the job within it.
--@use or_raise
--@use try_read
--@use serve_lane
--@use flush_lanes
--@use claimable_count
local SPARE_ROWS = 100 -- How many rows a call may read beyond its capacity.

-- Return the flat set in the form of a lane (see load_lanes) that has the empty name and no limits.
local function load_flat_set(base, capacity)
  local key = base .. 'pending'
  local fresh_next = or_raise(try_read('SISMEMBER', base .. 'fresh_next', '')) == 1
  local depth = redis.call('ZCARD', key)
  return {
    key = key,
    group = false,
    name = '',
    weight = 1,
    depth = depth,
    size = depth,
    served = 0,
    oldest = 1,
    fresh_next = fresh_next,
    was_fresh_next = fresh_next,
    visited = true,
    ids = {},
    width = math.min(capacity, 16),
  }
end

-- The set `fresh_next` has the lanes that last served a retry, and so owe a fresh job next.
local function save_fresh_next(base, lane)
  if (lane.fresh_next and lane.depth > 0) ~= lane.was_fresh_next and not lane.corruption then
    redis.call(lane.was_fresh_next and 'SREM' or 'SADD', base .. 'fresh_next', lane.name)
  end
end

local function plan_claim(base, capacity, reopened, reports)
  local flat = load_flat_set(base, capacity)
  local ring = { key = base .. 'ring', stored = redis.call('LLEN', base .. 'ring'), reopened = reopened }
  local plan = { -- serve_oldest describes the fields that `take` does not read.
    jobs = {},
    has_reopened = #reopened > 0,
    invalid = {},
    reads = capacity + SPARE_ROWS,
    bytes = 0,
    interleave = true,
    visited = { flat },
  }
  local lanes_left, write_ring_and_share = 0, nil
  if ring.stored > 0 or plan.has_reopened or redis.call('EXISTS', base .. 'share') == 1 then
    --@use plan_shares
    lanes_left, write_ring_and_share = plan_shares(base, ring, flat, capacity, plan, reports)
  else
    flat.width = math.min(capacity, 500)
    serve_lane(base, flat, capacity, plan)
  end
  plan.has_backlog = flat.depth + lanes_left > 0

  local misplaced_count, apply_cleanup = 0, nil
  if #plan.invalid > 0 then
    --@use plan_cleanup
    plan.corrupt, misplaced_count, apply_cleanup = plan_cleanup(base, plan.invalid)
  end

  function plan.commit()
    for _, lane in ipairs(plan.visited) do
      remove_consumed(lane) -- See serve_oldest.
      save_fresh_next(base, lane)
    end
    if write_ring_and_share then
      write_ring_and_share()
    end
    local corrupt_lanes = misplaced_count > 0 and redis.call('LLEN', ring.key) - lanes_left
    if apply_cleanup then
      apply_cleanup()
    end
    flush_lanes(base)
    if misplaced_count > 0 then -- Those jobs have moved to their own ready sets, where they may be claimable.
      plan.has_backlog = redis.call('ZCARD', flat.key) + redis.call('LLEN', ring.key) > corrupt_lanes
    end
  end

  function plan.count_lane_jobs()
    local sum = 0
    for _, lane in ipairs(plan.visited) do
      if lane.group and lane.served > 0 then
        sum = sum + math.max(claimable_count(lane) - 1, 0)
      end
    end
    return sum
  end

  return plan
end
