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

  -- Read one id beyond a lane's share, which tells whether it stays on the ring. The state of the lanes is kept in
  -- arrays, by position on the ring, because a table for each lane would cost as much as a command.
  local share = math.ceil(capacity / count)
  local keys, heads, served, turns, seen, last_rank = {}, {}, {}, {}, {}, share .. ''
  for i = 1, count do
    local group = groups[i]
    local key, in_flight = base .. 'g:' .. group .. ':pending', not in_flights[i] and 0 or parse_counter(in_flights[i])
    local ids = pcall('ZRANGE', key, '0', last_rank)
    if not (ids[1] and registered[i] and in_flight and in_flight >= 0) or seen[group] then
      return nil
    end
    keys[i], heads[i], served[i], in_flights[i], turns[i], seen[group] = key, ids, 0, in_flight, i, true
  end

  -- `turns` is the rotation: job n comes from entry n, and a lane with more jobs is appended again.
  local jobs, invalid, taken, total = {}, {}, 0, count
  while taken < capacity and taken < total do
    taken = taken + 1
    local i = turns[taken]
    local ids, rank = heads[i], served[i] + 1
    local job, fresh = load_candidate(base, ids[rank], groups[i], groups[i], invalid)
    if not fresh then
      return nil
    end
    jobs[taken], served[i] = job, rank
    if rank % (share + 1) == 0 then
      for offset, id in ipairs(call('ZRANGE', keys[i], rank, rank + share)) do
        ids[rank + offset] = id
      end
    end
    if ids[rank + 1] then
      total = total + 1
      turns[total] = i
    end
  end

  return jobs, length - count + total - taken, function()
    local counts, tail = {}, {}
    for i = 1, count do
      call('ZREM', keys[i], unpack(heads[i], 1, served[i]))
      local in_flight = in_flights[i] + served[i]
      counts[2 * i - 1], counts[2 * i] = groups[i], in_flight == 1 and '1' or in_flight
    end
    if count < 16 then
      call('HSET', base .. 'gactive', unpack(counts))
    else
      -- A small hash is searched from its start for every field. A value above the recommended
      -- hash-max-listpack-value, which the same command overwrites, makes the server convert it to a hash table.
      -- This saves 2% (32 lanes) to 14% (256) of the server's instructions per job.
      call('HSET', base .. 'gactive', groups[1], string.rep('0000000000000000', 65), unpack(counts))
    end
    call('LPOP', ring_key, count)
    for n = taken + 1, total do
      tail[n - taken] = groups[turns[n]]
    end
    if total > taken then
      call('RPUSH', ring_key, unpack(tail))
    end
  end
end
