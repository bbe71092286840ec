-- plan_rotation chooses jobs from the lanes and the flat set by weighted round-robin. It writes nothing.
--
-- The rotation is a FIFO queue. Its front is the start of the ring, with the flat set inserted at `flat_at`. Its back
-- holds entries that already had a turn in this call. See docs/protocol/claiming.md.
--
-- Input fields of `rotation`:
--   base, walk, length   key prefix, ring iterator (walk_ring) and ring length
--   flat                 the flat set, represented as a lane (see serve_oldest)
--   flat_at              number of ring entries ahead of the flat set
--   turn, left           group and remaining share of the turn the previous take left unfinished, or nil
--   capacity             number of jobs that may still be claimed
-- Output fields:
--   visited, corrupt     the visited lanes in order, and how many of them are corrupt
--   tail                 groups to push back onto the ring, in order
--   ahead                the new value of flat_at
--   unfinished, share    group and remaining share of the turn this call leaves unfinished
--@use claimable_count
--@use is_serviceable
--@use walk_ring
--@use adjust_in_flight
--@use serve_lane

-- Return the next entry and whether it came from the front, or nil at the end.
local function next_entry(rotation)
  local walk = rotation.walk
  if rotation.flat_at == walk.passed then
    rotation.flat_at = nil
    return rotation.flat, true
  elseif walk.passed < walk.window then
    return next_lane(walk), true
  elseif walk.window == rotation.length and rotation.back[rotation.back_from] then
    rotation.back_from = rotation.back_from + 1
    return rotation.back[rotation.back_from - 1], false
  end
  return nil
end

local function visit(rotation, lane)
  lane.visited = true
  rotation.visited[#rotation.visited + 1] = lane
  if lane.corruption then
    rotation.corrupt = rotation.corrupt + 1
  elseif rotation.walk.passed == 1 and rotation.turn == lane.group then
    lane.left = rotation.left
  end
end

-- Serve as many jobs as the weight, lane limits and capacity allow. A sole entry takes all its turns at once.
local function take_turn(rotation, entry, plan)
  local share = entry.left or entry.weight
  local max_count = math.min(share, rotation.capacity)
  if rotation.walk.passed == rotation.length and not rotation.back[rotation.back_from] and not rotation.flat_at then
    max_count = rotation.capacity
  end
  max_count = math.min(max_count, claimable_count(entry))
  if entry.served == 0 then
    entry.width = math.min(max_count, 500)
  end
  local served = serve_lane(rotation.base, entry, max_count, plan)
  rotation.capacity = rotation.capacity - served
  entry.served = entry.served + served
  if entry.group and served > 0 then
    adjust_in_flight(entry, served)
  end
  if served > share then
    share = share + math.ceil((served - share) / entry.weight) * entry.weight
  end
  return share - served, served
end

local function end_turn(rotation, entry, in_front, left, served)
  if not is_serviceable(entry) then
    return
  elseif left == 0 then
    entry.left = nil
    rotation.back[#rotation.back + 1] = entry
    return
  end
  -- The capacity or read budget ran out mid-turn, so the entry keeps its position.
  if not in_front then
    rotation.back_from = rotation.back_from - 1
  elseif entry == rotation.flat then
    rotation.flat_at = rotation.walk.passed
  else
    rotation.walk.passed, entry.on_ring = rotation.walk.passed - 1, true
  end
  if entry.group and (served > 0 or entry.left) then
    rotation.unfinished, rotation.share = entry.group, left
  end
end

local function collect_tail(rotation)
  local tail, back = rotation.tail, rotation.back
  rotation.ahead = rotation.flat_at and rotation.flat_at - rotation.walk.passed
  for i = rotation.back_from, #back do
    if back[i] == rotation.flat then
      rotation.ahead = rotation.length - rotation.walk.passed + #tail
    else
      back[i].on_ring = true
      tail[#tail + 1] = back[i].group
    end
  end
end

local function plan_rotation(rotation, plan)
  rotation.back, rotation.back_from, rotation.tail, rotation.visited, rotation.corrupt = {}, 1, {}, {}, 0
  while rotation.capacity > 0 and plan.reads > 0 do
    local entry, in_front = next_entry(rotation)
    if not entry then
      break
    end
    local seen = entry.visited
    if entry.group and not seen then
      visit(rotation, entry)
    end
    if seen and in_front then
      -- Duplicate ring entry: drop it.
    elseif entry.corruption and seen then
      -- A corrupt lane came around again. Keep it ahead of the entries still waiting for a turn.
      rotation.tail[#rotation.tail + 1] = entry.group
    elseif entry.corruption then
      rotation.back[#rotation.back + 1] = entry
    elseif is_serviceable(entry) then
      end_turn(rotation, entry, in_front, take_turn(rotation, entry, plan))
    end
  end
  collect_tail(rotation)
end
