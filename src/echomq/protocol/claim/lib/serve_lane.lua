-- serve_lane adds up to `max_count` jobs of a lane to a claim's plan. Retries keep their ids, so they sort first and
-- could starve the *fresh* jobs, which have not used an attempt. It therefore alternates the two within a priority.
--
-- It keeps two cursors into the sorted set. `oldest` advances in set order. `run` advances over a run of consecutive
-- fresh jobs further back. The run is found by checking the next 50 ids, since fresh jobs and retries can be mixed, and
-- then by binary search, since retries tend to be older. When `oldest` reaches `run_start`, it skips the run.
-- The search and the run stop at `last`, the index of the last job with the priority of `oldest`.
--
-- Two jobs can be read without being served, and are cached: `deferred`, the oldest retry, and `ended_by`, the retry
-- that ended the run.
--@use is_wrong_type
--@use parse_counter
--@use load_candidate
--@use serve_oldest

-- Corrupt counters count as 0. Missing and corrupt rows count as fresh, so that the run cleans them up.
local function is_fresh_id(base, id)
  local row = redis.pcall('HMGET', base .. 'job:' .. id, 'attempts', 'unspent')
  if row.err then
    return is_wrong_type(row)
  end
  local attempts, unspent = unpack(row)
  return (parse_counter(attempts or '0') or 0) <= (parse_counter(unspent or '0') or 0)
end

local function is_fresh_at(base, lane, i)
  return is_fresh_id(base, redis.call('ZRANGE', lane.key, i - 1, i - 1)[1])
end

local function start_run_at(lane, i)
  lane.run_start, lane.run, lane.in_run = i, i, true
end

local function find_run(base, lane)
  local score = redis.call('ZSCORE', lane.key, lane.deferred[1])
  local low, high = lane.oldest, redis.call('ZCOUNT', lane.key, '-inf', score)
  lane.last, lane.ended_by = high, nil
  local near = redis.call('ZRANGE', lane.key, low, math.min(low + 49, high - 1))
  for pos = 1, #near do
    if is_fresh_id(base, near[pos]) then
      return start_run_at(lane, low + pos)
    end
  end
  if low + #near == high or not is_fresh_at(base, lane, high) then
    return
  end
  while high - low > 1 do
    local middle = math.floor((low + high) / 2)
    if is_fresh_at(base, lane, middle) then
      high = middle
    else
      low = middle
    end
  end
  start_run_at(lane, high)
end

local function next_in_run(base, lane, plan)
  if lane.oldest > (lane.last or 0) then
    find_run(base, lane)
  end
  while lane.in_run and plan.reads > 0 do
    if lane.run > lane.last then
      lane.in_run = false
      return nil
    end
    local id = id_at(lane, lane.run)
    local job, fresh, job_bytes = load_candidate(base, id, lane.group, lane.name, plan.invalid)
    plan.reads, plan.bytes = plan.reads - 1, plan.bytes + job_bytes
    if job and not fresh then
      lane.ended_by, lane.in_run = job, false
      return nil
    end
    lane.run, lane.depth = lane.run + 1, lane.depth - 1
    if job then
      return job
    end
  end
  return nil
end

local function serve_deferred(lane)
  local job = lane.deferred
  lane.deferred, lane.oldest, lane.depth = nil, lane.oldest + 1, lane.depth - 1
  return job
end

local function skip_run(lane)
  lane.oldest, lane.deferred = lane.run, lane.ended_by
  lane.run_start, lane.in_run = nil, false
end

local function serve_lane(base, lane, max_count, plan)
  local served = 0
  while served < max_count and lane.depth > 0 and plan.reads > 0 do
    local job
    if lane.deferred and not lane.fresh_next then
      job, lane.fresh_next = serve_deferred(lane), true
    elseif lane.deferred then
      job = next_in_run(base, lane, plan)
      if job then
        lane.fresh_next = false
      elseif lane.in_run then
        return served
      else
        job = serve_deferred(lane)
      end
    elseif lane.run_start and lane.oldest == lane.run_start then
      skip_run(lane)
    else
      served = served + serve_oldest(base, lane, max_count - served, plan)
    end
    if job then
      served = served + 1
      add_to_plan(plan, job)
    end
  end
  return served
end
