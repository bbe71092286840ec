-- The part of plan_uncontended for lanes: it chooses every claimable job of `groups`, which are the whole ring.
-- It returns nil if they exceed `capacity` or MAX_CLAIM_BYTES, or if it meets a retry or an inconsistency.
--@use load_candidate
--@use parse_counter
--@use adjust_in_flight
--@use load_lane_limits

-- Give each lane as its `room` the number of jobs that its concurrency and rate limits let start now. Returns false if
-- a key is corrupt or one of the lanes does not belong on the ring.
local function apply_lane_settings(base, groups, lanes)
  --@use try_read
  --@use claimable_count
  local limits = try_read('HMGET', base .. 'glimit', unpack(groups))
  local paused = try_read('SMISMEMBER', base .. 'paused', unpack(groups))
  if not (limits and paused) then
    return false
  end
  for i = 1, #groups do
    local lane = lanes[i]
    if load_lane_limits(base) or limits[i] then
      lane.depth, lane.limit = math.huge, limits[i] and parse_counter(limits[i])
      if lane_limits then -- load_lane_limits has set this.
        lane_limits.apply(lane)
      end
      lane.room = claimable_count(lane)
    end
    if lane.room == 0 or lane.throttled or paused[i] == 1 then
      return false
    end
  end
  return true
end

-- Return a table for each of the lanes named `groups`, or nil if their keys are inconsistent.
local function read_ring_lanes(base, groups, is_plain)
  local in_flights = redis.pcall('HMGET', base .. 'gactive', unpack(groups))
  local registered = redis.pcall('ZMSCORE', base .. 'lanes', unpack(groups))
  local lanes, seen = {}, {}
  for i = 1, #groups do
    local group, in_flight = groups[i], parse_counter(in_flights[i] or '0')
    if in_flights.err or not registered[i] or not in_flight or in_flight < 0 or seen[group] then
      return nil
    end
    seen[group] = true
    lanes[i] = {
      group = group,
      key = base .. 'g:' .. group .. ':pending',
      in_flight = in_flight,
      room = math.huge,
      served = 0,
      ids = false,
    }
  end
  local has_settings = not is_plain and redis.call('EXISTS', base .. 'glimit', base .. 'paused') > 0
  if has_settings and not apply_lane_settings(base, groups, lanes) then
    return nil
  end
  return lanes
end

local function plan_whole_ring(base, groups, capacity, is_plain)
  local lanes, spare = read_ring_lanes(base, groups, is_plain), capacity
  if not lanes then
    return nil
  end
  for _, lane in ipairs(lanes) do
    lane.ids = redis.pcall('ZRANGE', lane.key, '0', math.min(spare, lane.room))
    spare = spare - math.min(#lane.ids, lane.room)
    if spare < 0 or #lane.ids == 0 then
      return nil
    end
  end

  -- The lanes take turns. One that has another job is appended to the list, so the loop reaches it again.
  local jobs, invalid, turns, bytes = {}, {}, { unpack(lanes) }, 0
  for _, lane in ipairs(turns) do
    if bytes >= MAX_CLAIM_BYTES then
      return nil
    end
    lane.served = lane.served + 1
    local job, is_fresh, job_bytes = load_candidate(base, lane.ids[lane.served], lane.group, lane.group, invalid)
    if not is_fresh then
      return nil
    end
    jobs[#jobs + 1], bytes = job, bytes + job_bytes
    if lane.served < math.min(#lane.ids, lane.room) then
      turns[#turns + 1] = lane
    end
  end

  local function commit()
    local counts = {}
    for i, lane in ipairs(lanes) do
      redis.call('ZREM', lane.key, unpack(lane.ids, 1, lane.served))
      adjust_in_flight(lane, lane.served)
      counts[2 * i - 1], counts[2 * i] = lane.group, lane.in_flight
      if lane_limits then
        lane.depth = #lane.ids - lane.served -- A lower bound, which is 0 only if the lane is empty.
        lane_limits.flush(lane, 0)
      end
    end
    redis.call('HSET', base .. 'gactive', unpack(counts))
    redis.call('LPOP', base .. 'ring', #lanes)
  end
  return { jobs = jobs, commit = commit }
end
