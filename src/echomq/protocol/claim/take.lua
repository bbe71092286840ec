-- take: Lease jobs from the lanes and the flat set by weighted round-robin.
--
-- Keys:
--   ring       serviceable lanes in turn order (list)
--   pending    ready jobs without a lane (zset)
--   active     active jobs by lease deadline (zset)
--   meta       queue settings (hash)
--   wake       wake-up tokens (list)
--   dead       dead jobs (zset)
--   base       the queue's key prefix
-- Args:
--   lease_ms    lease duration from now
--   size        maximum jobs, 1 to 1000
--   [worth]     the wake-up token the caller received, `beat` after a timeout, or empty
--   [watcher]   unique name of the calling worker, or empty
--   [park_ms]   longest the caller is willing to park, 1 to 3600000 (default 1000)
--   [prefetch]  1 if the jobs may wait in the worker. Until `mark_started`, a lease expiry is then not counted.
-- Reply:
--   `[status, more, due, wait_ms, [corrupt ids], [[id, payload, token, group], ...]]`: group is empty for the flat set
--   `["paused"]`: the queue is paused
--   `WRONGTYPE`: a key has the wrong type
--
-- The status is "taken", "empty" or "full" (a limit or timed pause of the whole queue allows no job). If `more` is 1,
-- more jobs can be claimed. If `due` is 1, run maintenance. Otherwise the caller may park for `wait_ms`.
--@use parse_int
--@use parse_limit
--@use parse_counter
--@use now_ms
--@use lease_jobs
--@use plan_parking

local call, base = redis.call, base_key
local lease = parse_int('lease_ms', lease_ms, 1)
local max_count = parse_limit('size', size, 1)
local max_park_ms = park_ms and park_ms ~= '' and parse_int('park_ms', park_ms, 1, 3600000) or 1000
local watcher_name = watcher and watcher ~= '' and watcher or nil
if watcher_name and (#watcher_name > 64 or string.find(watcher_name, '[^\33-\126]')) then
  return redis.error_reply('ERR watcher must be 1 to 64 printable ASCII characters without spaces')
end

-- Work out how many jobs may be claimed. docs/protocol/claiming.md describes the full algorithm.
local settings = call('HMGET', meta_key, 'paused', 'concurrency', 'rate', 'paused_until')
if settings[1] then
  return { 'paused' }
end
local now, running, wake_length = now_ms(), call('ZCARD', active_key), redis.pcall('LLEN', wake_key)
if type(wake_length) == 'table' then
  local key_err = 'WRONGTYPE the key ' .. wake_key .. ' holds a value of another type'
  return redis.error_reply(string.sub(wake_length.err, 1, 9) == 'WRONGTYPE' and key_err or wake_length.err)
end
local concurrency, free_slots, capacity = settings[2] and parse_counter(settings[2]), nil, max_count
if concurrency and concurrency >= 1 then
  free_slots = concurrency - running
  capacity = math.min(max_count, free_slots)
end
local throttle
if settings[3] or settings[4] then
  --@use load_queue_throttle
  throttle = load_queue_throttle(base, settings[3], settings[4], now)
end
if throttle then
  free_slots, capacity = math.min(free_slots or throttle.left, throttle.left), math.min(capacity, throttle.left)
end
local is_full = capacity <= 0

-- Choose the jobs. There are two fast paths, for a queue with only lanes and one with only the flat set.
local rota_key, fresh_next_key, throttled_key = base .. 'rota', base .. 'fresh_next', base .. 'throttled'
local is_flat = not is_full and call('EXISTS', ring_key, rota_key, fresh_next_key, throttled_key) == 0
local length = not is_full and not is_flat and call('LLEN', ring_key) or 0
local jobs, left, remove_jobs -- `left` is the known backlog.
if length > 0 and worth ~= 'beat' and call('EXISTS', pending_key, rota_key, fresh_next_key, throttled_key,
  base .. 'glimit', base .. 'gweight', base .. 'paused') == 0 then
  --@use plan_equal_turns
  jobs, left, remove_jobs = plan_equal_turns(base, ring_key, length, capacity)
end
local depth = not jobs and not is_full and call('ZCARD', pending_key) or 0
if is_full or (is_flat and depth == 0) then
  jobs, left = {}, 0
end
local plan, flat
if not jobs then
  plan = { jobs = {}, invalid = {}, reads = capacity + 100, interleave = true }
  flat = {
    key = pending_key, group = false, name = '', weight = 1, depth = depth, size = depth, served = 0, oldest = 1,
    fresh_next = false, was_fresh_next = false, visited = false, ids = {}, width = math.min(capacity, 500),
  }
end
if is_flat and not jobs then
  --@use serve_oldest
  --@use remove_consumed
  flat.served = serve_oldest(base, flat, capacity, plan)
  if #plan.invalid == 0 and not flat.deferred and not flat.fresh_next then
    jobs, left, remove_jobs = plan.jobs, flat.depth, function()
      remove_consumed(flat)
    end
  end
end

local corrupt, has_lane_limits, has_backlog, finish_rotation = {}, false, jobs and left > 0, nil
if not jobs then
  -- General path: restore the rotation from the ring and the `rota` hash, and plan the turns.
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
  local stored, reopened, stored_length = {}, {}, length
  if call('EXISTS', rota_key, fresh_next_key, throttled_key) > 0 then
    --@use plan_reopen
    reopened = plan_reopen(base, now)
    length = length + #reopened
    stored = or_raise(try_read('HMGET', rota_key, 'flat', 'turn', 'left'))
    flat.was_fresh_next = or_raise(try_read('SISMEMBER', fresh_next_key, '')) == 1
    flat.fresh_next = flat.was_fresh_next
  end
  local flat_at, left_of_turn = stored[1] and parse_counter(stored[1]), stored[3] and parse_counter(stored[3])
  local resumes_turn = stored[2] and left_of_turn and left_of_turn >= 1
  local rotation = {
    base = base,
    walk = walk_ring(base, ring_key, math.min(length, capacity + 100), math.min(capacity, 16), stored_length, reopened),
    length = length,
    flat = flat,
    flat_at = flat_at and flat_at >= 0 and math.min(flat_at, length) or length,
    turn = resumes_turn and stored[2] or nil,
    left = resumes_turn and math.min(left_of_turn, 1000) or nil,
    capacity = capacity - flat.served,
  }
  plan_rotation(rotation, plan)
  jobs = plan.jobs
  local visited, passed, tail = rotation.visited, rotation.walk.passed, rotation.tail
  local ring_left = length - passed + #tail
  local moved, apply_cleanup = 0, nil
  if #plan.invalid > 0 then
    --@use plan_cleanup
    corrupt, moved, apply_cleanup = plan_cleanup(base, plan.invalid)
  end
  has_backlog = flat.depth + ring_left > rotation.corrupt

  remove_jobs = function()
    visited[#visited + 1] = flat
    for i = 1, #visited do
      remove_consumed(visited[i])
    end
    rotate_ring(rotation.walk, tail)
    save_rotation(base, rotation, stored)
  end

  finish_rotation = function()
    if apply_cleanup then
      apply_cleanup()
    end
    flush_lanes(base)
    -- Moving misplaced jobs may have made more jobs claimable than the plan assumed.
    if moved > 0 then
      ring_left, flat.depth, wake_length = call('LLEN', ring_key), call('ZCARD', pending_key), call('LLEN', wake_key)
      has_backlog = flat.depth + ring_left > rotation.corrupt
    end
    left, has_lane_limits = flat.depth + ring_left, lane_limits
    for i = 1, #visited - 1 do
      local lane = visited[i]
      if lane.served > 0 and is_serviceable(lane) then
        left = left - 1 + claimable_count(lane)
      end
    end
  end
end

local has_room = not (free_slots and #jobs >= free_slots)
local due, wait_ms, watch_until, watch = 0, 0, nil, nil
if #jobs < max_count and not (has_room and has_backlog) then
  local deadline = #jobs > 0 and now + lease or nil
  due, wait_ms, watch_until, watch = plan_parking(base, active_key, deadline, watcher_name, now, max_park_ms)
end

-- Write. The first command is ZREM, LPOP or DEL, which are allowed at maxmemory, and so is every write after the first.
if remove_jobs then
  remove_jobs()
end
if #jobs > 0 then
  lease_jobs(base, active_key, jobs, now + lease, prefetch == '1')
end
if finish_rotation then
  finish_rotation()
end
local more = has_room and has_backlog
if more then
  due, wait_ms, watch = 0, 0, nil
end

-- Update the bucket, the wake-up tokens and the watcher.
if throttle then
  throttle.spend(#jobs)
  throttle.save()
end
local hands_over = false
if not more and (throttle or has_lane_limits) then
  -- Find when a limit next admits a job. Lanes are no reason to wake while the whole queue has no capacity.
  local opening_ms = math.huge
  if throttle and throttle.left == 0 then
    opening_ms = call('EXISTS', pending_key, ring_key, throttled_key) > 0 and throttle.opens_at() or math.huge
  elseif has_lane_limits and has_room then
    opening_ms = tonumber(call('ZRANGE', throttled_key, 0, 0, 'WITHSCORES')[2] or 'inf')
  end
  if #jobs == max_count then
    hands_over = opening_ms <= now + max_park_ms -- The caller will not park, so another worker must watch.
  elseif opening_ms < math.huge then
    due, wait_ms, watch_until, watch = plan_parking(base, active_key, opening_ms, watcher_name, now, max_park_ms)
  end
end
if not more and (wake_length > 0 or watch) then
  -- If nothing was claimed this is the first write. DEL is allowed at maxmemory, which lets the SET succeed too.
  call('DEL', wake_key)
elseif more and worth and worth ~= '' then
  --@use forward_wakeups
  forward_wakeups(wake_key, wake_length, worth, #jobs, left)
end
if hands_over then
  call('LPUSH', wake_key, '1')
elseif watch then
  call('SET', base .. 'watch', watch, 'PXAT', watch_until + 1000)
end
return { is_full and 'full' or #jobs > 0 and 'taken' or 'empty', more and 1 or 0, due, wait_ms, corrupt, jobs }
