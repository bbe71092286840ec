-- plan_equal_turns is the fast path of plan_rotation, for a queue in which each turn is one job. It writes nothing.
--
-- The ring must not be empty, and the queue must have no flat jobs, lane settings or saved rotation. Returns the jobs,
-- the new length of the ring, and a function that removes the jobs from their lanes and rotates the ring. Returns nil
-- if it finds a retry or any inconsistency, which plan_rotation must handle.
--@use parse_counter
--@use load_candidate
local function plan_equal_turns(base, ring_key, length, capacity)
  local call, pcall = redis.call, redis.pcall
  local groups = call('LRANGE', ring_key, '0', capacity - 1)
  local count = #groups
  local in_flights = pcall('HMGET', base .. 'gactive', unpack(groups))
  local registered = pcall('ZMSCORE', base .. 'lanes', unpack(groups))
  if in_flights.err or registered.err then
    return nil
  end

  -- Read one id beyond a lane's share, which tells whether it stays on the ring.
  local share = math.ceil(capacity / count)
  local turns, lanes, last_rank = {}, {}, share .. ''
  for i = 1, count do
    local group = groups[i]
    local key, in_flight = base .. 'g:' .. group .. ':pending', parse_counter(in_flights[i] or '0')
    local ids = pcall('ZRANGE', key, '0', last_rank)
    if not (ids[1] and registered[i] and in_flight and in_flight >= 0) or lanes[group] then
      return nil
    end
    turns[i], lanes[group] = group, { key = key, ids = ids, served = 0, in_flight = in_flight }
  end

  -- `turns` is the rotation: job n comes from entry n, and a lane with more jobs is appended again.
  local jobs, invalid, taken, total = {}, {}, 0, count
  while taken < capacity and taken < total do
    taken = taken + 1
    local group = turns[taken]
    local lane = lanes[group]
    local ids, served = lane.ids, lane.served + 1
    local job, fresh = load_candidate(base, ids[served], group, group, invalid)
    if not fresh then
      return nil
    end
    jobs[taken], lane.served = job, served
    if served % (share + 1) == 0 then
      for offset, id in ipairs(call('ZRANGE', lane.key, served, served + share)) do
        ids[served + offset] = id
      end
    end
    if ids[served + 1] then
      total = total + 1
      turns[total] = group
    end
  end

  return jobs, length - count + total - taken, function()
    local counts = {}
    for i = 1, count do
      local lane = lanes[groups[i]]
      call('ZREM', lane.key, unpack(lane.ids, 1, lane.served))
      counts[2 * i - 1], counts[2 * i] = groups[i], lane.in_flight + lane.served
    end
    call('HSET', base .. 'gactive', unpack(counts))
    call('LPOP', ring_key, count)
    if total > taken then
      call('RPUSH', ring_key, unpack(turns, taken + 1, total))
    end
  end
end
