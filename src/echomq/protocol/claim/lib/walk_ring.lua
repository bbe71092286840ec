-- A read-only iterator over the first `window` entries of the ring: walk_ring creates it and next_lane advances it.
--
-- Lanes are loaded in batches that start at `width` and double. `walk.passed` counts the consumed entries; decrement it
-- to leave an entry on the ring. The `reopened` lanes (see plan_reopen) follow the `stored` entries of the ring.
--@use load_lanes
local function walk_ring(base, ring_key, window, width, stored, reopened)
  return {
    base = base, key = ring_key, window = window, width = width, passed = 0, from = 1, stop = 0, stored = stored,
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
