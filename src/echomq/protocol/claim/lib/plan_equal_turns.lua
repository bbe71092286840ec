-- A fast path of `take` for a queue whose ready jobs are all in lanes: choose one job from each lane in turn. `groups`
-- is the front of the ring, and `is_plain` means that the queue is known to have no lane settings.
--
-- Returns the jobs, whether more can be claimed, and a function that does the writes. Returns nil, which leaves the
-- work to plan_any_turns, if it finds a retry or any inconsistency, or if a lane's weight would make a difference.
--@use parse_counter
--@use load_candidate
--@use adjust_in_flight
--@use load_lane_limits
local function plan_equal_turns(base, ring_key, groups, capacity, is_plain)
  local call, is_ring_longer = redis.call, #groups > capacity
  groups[capacity + 1] = nil
  local count = #groups
  local in_flights = redis.pcall('HMGET', base .. 'gactive', unpack(groups))
  local registered = redis.pcall('ZMSCORE', base .. 'lanes', unpack(groups))

  -- `turns` is the rotation: job n comes from entry n, and a lane with more jobs is appended again.
  local turns, seen = {}, {}
  for i = 1, count do
    local group, in_flight = groups[i], parse_counter(in_flights[i] or '0')
    if in_flights.err or not registered[i] or not in_flight or in_flight < 0 or seen[group] then
      return nil
    end
    seen[group] = true
    turns[i] = {
      group = group, key = base .. 'g:' .. group .. ':pending', in_flight = in_flight, room = math.huge, served = 0,
      ids = false,
    }
  end
  if not is_plain and call('EXISTS', base .. 'glimit', base .. 'gweight', base .. 'paused') > 0 then
    --@use load_lane_room
    if not load_lane_room(base, groups, turns) then
      return nil
    end
  end

  local jobs, invalid, share, taken, total = {}, {}, math.ceil(capacity / count), 0, count
  while taken < capacity and taken < total do
    taken = taken + 1
    local lane = turns[taken]
    local ids, served = lane.ids, lane.served
    -- Read one id beyond the lane's share, which tells whether it stays on the ring.
    if served == 0 then
      ids = redis.pcall('ZRANGE', lane.key, '0', share)
    elseif served % share == 0 then
      for offset, id in ipairs(call('ZRANGE', lane.key, served, served + share)) do
        ids[served + offset] = id
      end
    end
    served = served + 1
    if not ids[served] or (ids[served + 1] and lane.has_weight) then
      return nil
    end
    local job, fresh = load_candidate(base, ids[served], lane.group, lane.group, invalid)
    if not fresh then
      return nil
    end
    jobs[taken], lane.ids, lane.served = job, ids, served
    if ids[served + 1] and served < lane.room then
      total = total + 1
      turns[total] = lane
    end
  end

  local has_backlog = is_ring_longer or total > taken
  return jobs, has_backlog, function()
    local counts, tail = {}, {}
    for i = 1, count do
      local lane = turns[i]
      call('ZREM', lane.key, unpack(lane.ids, 1, lane.served))
      adjust_in_flight(lane, lane.served)
      counts[2 * i - 1], counts[2 * i] = lane.group, lane.in_flight
      if lane_limits then
        lane.depth = #lane.ids - lane.served -- A lower bound, which is 0 only if the lane is empty.
        lane_limits.flush(lane, math.min(lane.depth, lane.room - lane.served))
      end
    end
    if count < 64 then
      call('HSET', base .. 'gactive', unpack(counts))
    else
      -- A small hash is searched from its start for every field. A value above the recommended
      -- hash-max-listpack-value, which the same command overwrites, makes the server convert it to a hash table.
      -- This saves 8% (128 lanes) to 14% (256) of the server's instructions for claiming and completing a job.
      call('HSET', base .. 'gactive', groups[1], string.rep('0000000000000000', 65), unpack(counts))
    end
    call('LPOP', ring_key, count)
    if total == taken then
      return has_backlog
    end
    for n = taken + 1, total do
      tail[n - taken] = turns[n].group
    end
    call('RPUSH', ring_key, unpack(tail))
    return has_backlog, function()
      local sum = 0
      for n = taken + 1, total do
        sum = sum + math.min(call('ZCARD', turns[n].key), turns[n].room - turns[n].served) - 1
      end
      return sum
    end
  end
end
