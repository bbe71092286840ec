-- load_lane reads and validates a lane's keys before the first write. The result is cached for the script:
--
--   group, key       lane name and the key of its sorted set
--   in_flight        active jobs (see adjust_in_flight); nil if the counter is corrupt
--   depth            waiting jobs (see add_to_lane and remove_from_lane)
--   limit            concurrency limit; nil if unset or corrupt
--   paused           whether the lane is paused
--   on_ring          whether it is on the ring, inferred from the fields above and `throttled` when loaded
--   registered       whether it is in `lanes`, inferred from whether it had jobs when loaded
--   was_claimable    claimable jobs when loaded
--   corruption       error message if any of its keys is corrupt; also the second return value
--   default_limit, throttle, throttled   see load_lane_limits; nil for a corrupt lane
--   set_corrupt, ring_corrupt   which keys remove and reap must skip for a corrupt lane
--
-- Every ack of a job in a lane runs this, so all keys are read under one pcall and only checked one by one on failure.
-- Batches call preload_lanes first to read the shared hashes for up to 1000 groups at once.
--@use parse_counter
--@use try_read
--@use load_wake_length
--@use claimable_count
--@use load_lane_limits
local loaded_lanes, lanes_by_group = {}, {}
local ring_err, registry_err
local preloaded

local function read_lane(base, group, key)
  local call = redis.call
  if #loaded_lanes == 0 then
    call('LLEN', base .. 'ring') -- type check
    call('ZCARD', base .. 'lanes') -- type check
  end
  local i = preloaded and preloaded.index_of[group]
  if i then
    return preloaded.in_flights[i], preloaded.limits[i], preloaded.paused[i], call('ZCARD', key)
  end
  local limit, has_lane_limits = unpack(call('HMGET', base .. 'glimit', group, ''))
  if not has_lane_limits then
    lane_limits = false
  end
  return call('HGET', base .. 'gactive', group), limit, call('SISMEMBER', base .. 'paused', group), call('ZCARD', key)
end

local function preload_lanes(base, groups)
  if #groups == 0 then
    return
  end
  local in_flights, limits, paused = redis.pcall('HMGET', base .. 'gactive', unpack(groups)), {}, {}
  if redis.call('EXISTS', base .. 'glimit', base .. 'paused') > 0 then
    limits = redis.pcall('HMGET', base .. 'glimit', unpack(groups))
    paused = redis.pcall('SMISMEMBER', base .. 'paused', unpack(groups))
  else
    lane_limits = false
  end
  -- On an error, load_lane reads each lane separately and finds the cause.
  if not (in_flights.err or limits.err or paused.err) then
    local index_of = {}
    for i = 1, #groups do
      index_of[groups[i]] = i
    end
    preloaded = { in_flights = in_flights, limits = limits, paused = paused, index_of = index_of }
  end
end

local function load_lane(base, group)
  local lane = lanes_by_group[group]
  if lane then
    return lane, lane.corruption
  end
  local key = base .. 'g:' .. group .. ':pending'
  local ok, in_flight, limit, paused, depth = pcall(read_lane, base, group, key)
  local lane_err, corruption
  if ok then
    in_flight = not in_flight and 0 or parse_counter(in_flight)
  end
  if not ok or not in_flight or ring_err or registry_err or not load_wake_length(base) then
    -- Slow path: find the corrupt key and read the others.
    --@use load_counter
    local count_err, limits_err, paused_err, wake_err, _
    in_flight, count_err = load_counter(base .. 'gactive', group)
    limit, limits_err = try_read('HGET', base .. 'glimit', group)
    paused, paused_err = try_read('SISMEMBER', base .. 'paused', group)
    depth, lane_err = try_read('ZCARD', key)
    _, ring_err = try_read('LLEN', base .. 'ring')
    _, registry_err = try_read('ZCARD', base .. 'lanes')
    _, wake_err = load_wake_length(base)
    corruption = count_err or limits_err or paused_err or lane_err or ring_err or wake_err or registry_err
  end
  lane = {
    group = group,
    key = key,
    in_flight = in_flight,
    depth = depth or 0,
    on_ring = false,
    registered = depth and depth > 0 or in_flight and in_flight > 0 or false,
    was_claimable = 0,
    dirty = false,
  }
  if limit or paused == 1 or corruption then -- Most lanes have none of these, and a ninth field doubles the table.
    lane.limit, lane.paused = limit and parse_counter(limit) or nil, paused == 1
    lane.corruption, lane.set_corrupt, lane.ring_corrupt = corruption, lane_err ~= nil, ring_err ~= nil
  end
  lane.was_claimable = claimable_count(lane)
  lane.on_ring = lane.was_claimable > 0
  if lane_limits ~= false and not corruption and load_lane_limits(base) then
    -- Time does not move a lane, so its place follows from `throttled` and not from the state of its limits.
    lane_limits.apply(lane)
    lane.on_ring = lane.on_ring and not lane.throttled
    lane.was_claimable = lane.on_ring and claimable_count(lane) or 0
  end
  lanes_by_group[group], loaded_lanes[#loaded_lanes + 1] = lane, lane
  return lane, corruption
end
