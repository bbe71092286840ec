-- plan_shares adds up to `capacity` jobs to a claim's plan, first from the quiet lanes (see line_up), and then from
-- the lane with the least worker time for its weight. The flat set `flat` counts as a lane. Nothing is written.
--
-- Each lane that it examines is appended to `plan.visited`. Returns the number of intact lanes that stay on the ring,
-- and a function that writes the ring and the share. It sets `plan.charges`, unless the share ends with this call.
--@use load_share
--@use find_arrivals
--@use load_lanes
--@use serve_lane
--@use claimable_count
--@use adjust_in_flight
--@use try_read
local SPARE_READS = 100 -- How many lanes a call may examine beyond its capacity.

-- Return the lane that is first in line. Lanes are loaded `batch_size` at a time, and `batch` holds the latest of
-- those. `lanes_by_group` is the cache of load_lane.
local function load_first_lane(base, share, batch, batch_size)
  local line, head = share.line, share.head
  local name = line[head].name
  if not (lanes_by_group[name] or batch.index_of[name]) then
    local groups, index_of = {}, {}
    for i = 1, math.min(#line - head + 1, batch_size) do
      groups[i] = line[head + i - 1].name
      index_of[groups[i]] = i
    end
    batch.view, batch.index_of = load_lanes(base, groups), index_of
  end
  return lanes_by_group[name] or lane_at(base, batch.view, batch.index_of[name])
end

-- Move the clock to the first lane of a call that is served and is not quiet. Charges without an estimate may be far
-- too high, so those of its running jobs do not count.
local function set_clock(share, account, lane, charge)
  local unconfirmed = account.estimate == 0 and (lane.in_flight or lane.served) * charge or 0
  share.clock = math.max(account.used - unconfirmed, math.min(share.clock, account.used))
  share.newcomers, share.has_set_clock = 0, true
end

-- Return how many jobs in a row a lane may start. Short jobs get several, which saves loading another lane for each.
local function turn_length(account)
  local TURN_MS = 20
  local ms = charge_ms(account)
  return (is_quiet(account) or ms > TURN_MS) and 1 or math.floor(TURN_MS / ms)
end

-- Add the expected time of the `count` jobs that a lane has just added to the plan to its account.
local function charge_account(share, account, lane, count, plan)
  local ms = charge_ms(account)
  local charge = math.floor(ms * US_PER_MS / lane.weight)
  if not (share.has_set_clock or is_quiet(account)) then
    set_clock(share, account, lane, charge)
  end
  for i = #plan.jobs - count + 1, #plan.jobs do
    plan.charges[i] = ms
  end
  lane.served, account.used = lane.served + count, account.used + count * charge
  adjust_in_flight(lane, count)
end

-- Give turns to the first lane in line until the plan is full. Returns the lanes that have to leave the ring, and the
-- number of corrupt ones.
local function serve_line(base, share, flat, capacity, plan)
  local CORRUPT_PENALTY_US = 1000000
  local jobs, visited, min, max = plan.jobs, plan.visited, math.min, math.max
  local max_lanes = capacity + SPARE_READS
  local max_reads = max_lanes + #share.beyond
  local leaving, corrupt, batch = {}, 0, { index_of = {} }
  while #jobs < capacity and plan.reads > 0 and #visited <= max_lanes do
    -- Take the first lane out of the line.
    local wanted = capacity - #jobs
    local account = first_in_line(share, max_reads)
    if not account then
      break
    end
    local lane = account.name == '' and flat
      or load_first_lane(base, share, batch, min(wanted, max(share.width, #visited)))
    share.head = share.head + 1

    -- Serve it for one turn, which has no end if no other lane waits.
    local turn = share.waiting == 1 and capacity or turn_length(account)
    if not lane.visited then
      lane.visited, visited[#visited + 1] = true, lane
      lane.width = min(max(turn, math.ceil(capacity / share.waiting)), wanted) -- How many ids to read at first.
    end
    local room = lane.corruption and 0 or claimable_count(lane)
    local served = serve_lane(base, lane, min(turn, room, wanted), plan)
    if served > 0 then
      charge_account(share, account, lane, served, plan)
    elseif lane.corruption then -- It stays in the stored line, and a later call tries it again.
      corrupt, account.used = corrupt + 1, account.used + CORRUPT_PENALTY_US
    end

    -- Put it back by its new worker time, no longer quiet. If it can start no other job, it becomes idle instead.
    account.score = account.used
    mark_changed(share, account)
    local can_continue = room > served and lane.depth > 0
    lane.on_ring = can_continue and not lane.throttled -- flush_lanes puts back a throttled lane whose wait is over.
    if can_continue then
      list_account(share, account)
    elseif not lane.corruption then
      if lane ~= flat then
        leaving[#leaving + 1] = { name = account.name, position = account.position, was_served = room > 0 }
      end
      account.position, share.waiting = 0, share.waiting - 1
    end
  end
  share.width = #visited - (flat.served > 0 and 0 or 1)
  return leaving, corrupt
end

-- Put the lanes in line that have got jobs since the last call, and the flat set if it has.
local function admit_arrivals(base, share, ring, flat, capacity)
  load_accounts(share, { '' })
  local flat_account = share.accounts['']
  local lanes_in_line = share.waiting - (flat_account.stored and 1 or 0)
  local arrivals = find_arrivals(share, ring, lanes_in_line, capacity + SPARE_READS)
  if flat.depth > 0 and not flat_account.stored then
    flat_account.position = 1 -- It is not on the ring, but 0 would mean idle.
    arrivals[#arrivals + 1] = flat_account
  end
  if #arrivals > 0 then
    --@use line_up
    line_up(base, share, arrivals)
  end
end

-- Check that only the flat set waits, and that no lane has changed in this call, is running a job or has a debt.
local function is_flat_alone(base, share)
  return share.waiting == 1
    and #share.changed == (share.accounts[''].is_changed and 1 or 0)
    and redis.call('EXISTS', base .. 'gactive') == 0
    and try_read('ZCOUNT', share.idle_key, share.clock + 1, '+inf') == 0
end

local function plan_shares(base, ring, flat, capacity, plan, reports)
  local share = load_share(base)
  share.width = math.min(share.width, capacity)
  if reports then
    --@use apply_reports
    apply_reports(base, share, reports)
  end
  admit_arrivals(base, share, ring, flat, capacity)

  -- The clock follows long jobs even if no slot is free, or a lane that arrives later would be owed all of their time.
  local first = capacity == 0 and first_in_line(share, #share.beyond + 1)
  if first and not is_quiet(first) and first.estimate > 0 then
    share.clock = first.used
  end
  plan.charges = {}
  local leaving, corrupt = serve_line(base, share, flat, capacity, plan)
  local removed, remove_lanes = 0, nil
  if leaving[1] then
    removed, remove_lanes = plan_ring_removal(share, ring, leaving)
  end

  -- The share ends when no job has to wait, or when the flat set has nobody left to compete with.
  local lanes_left = math.max(ring.stored + #ring.reopened - removed - corrupt, 0)
  local has_ended = lanes_left == 0 and (flat.depth == 0 or is_flat_alone(base, share))
  if has_ended then
    plan.charges = nil
  end
  return lanes_left,
    function()
      if has_ended or share.is_new then
        redis.call('DEL', share.key, share.line_key, share.idle_key)
      elseif #plan.jobs == 0 then
        redis.call('HDEL', share.key, '{state}') -- At maxmemory, the first write has to be a deletion.
      end
      if ring.reopened[1] then
        redis.call('ZREM', base .. 'throttled', unpack(ring.reopened))
        redis.call('RPUSH', ring.key, unpack(ring.reopened))
      end
      if remove_lanes then
        remove_lanes()
      end
      if not has_ended then
        save_share(share)
      end
    end
end
