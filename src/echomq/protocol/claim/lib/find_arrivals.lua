-- Two structures list the lanes that can start a job. The *ring* is common to all implementations of the protocol, and
-- every script keeps it up to date. The share's *line* orders the same lanes by worker time, and only `take` knows it.
-- These functions keep them in step: find_arrivals finds the lanes that have entered the ring, and plan_ring_removal
-- takes lanes off it.
--@use load_share
--@use read_ring

-- Return the accounts of the lanes that are on the ring but not yet in the share's line, in order of arrival.
--
-- Other transitions and other clients only maintain the ring. They append to it, so if `known` lanes are in line, the
-- new ones normally follow the first `known` entries. `ring` has its `key`, its `stored` length, and the `reopened`
-- lanes that this script is going to append. A short ring is simply read in full.
local function find_arrivals(share, ring, known, max_count)
  local SHORT_RING, MAX_STEP_BACK = 8, 256
  local FAST_SWEEP_SIZE, SLOW_SWEEP_SIZE, TAKES_PER_SLOW_SWEEP = 100, 8, 16
  local arrivals, accounts = {}, share.accounts

  local function read(first, last)
    local names = redis.call('LRANGE', ring.key, first - 1, last - 1)
    load_accounts(share, names)
    return names
  end

  local function note_positions(first, names)
    for i = 1, #names do
      local account, position = accounts[names[i]], to_position(share, first + i - 1)
      if account.position ~= position and names[i] ~= '' then
        arrivals[#arrivals + 1] = account.position == 0 and account or nil
        account.position = position
        mark_changed(share, account)
      end
    end
  end

  if ring.stored > 0 then
    -- A lane that another transition has taken off the ring is still in line. The new ones then begin earlier.
    local first, step = ring.stored <= SHORT_RING and 1 or math.max(math.min(known, ring.stored), 1), 1
    local last = math.min(first + max_count, ring.stored)
    local names = read(first, last)
    while first > 1 and step <= MAX_STEP_BACK and accounts[names[1]].position == 0 do
      first, step = math.max(first - step, 1), step * 4
      names = read(first, last)
    end
    note_positions(first, names)

    -- The base protocol's claims rotate the ring, which can put a new lane anywhere. Sweep it quickly if the numbers
    -- show that one is missing, and otherwise slowly.
    local is_missing = known + #arrivals < last
    if first > 1 and (is_missing or share.takes % TAKES_PER_SLOW_SWEEP == 0) then
      local size = is_missing and FAST_SWEEP_SIZE or SLOW_SWEEP_SIZE
      local number = is_missing and share.takes or share.takes / TAKES_PER_SLOW_SWEEP
      first = number % math.ceil(ring.stored / size) * size + 1
      note_positions(first, read(first, first + size - 1))
    end
  end
  if ring.reopened[1] then
    load_accounts(share, ring.reopened)
    note_positions(ring.stored + 1, ring.reopened)
  end
  return arrivals
end

-- Prepare to take lanes off the ring, and return how many were on it and a function that does the writes.
--
-- LREM would search the whole ring. Instead, the entry at the head replaces each lane, at the position that its account
-- had. This moves no other entry, so their positions stay valid. `leaving` has the `name` and `position` of each lane,
-- and `was_served`. See find_arrivals for `ring`, whose reopened lanes have to be appended before these writes.
local function plan_ring_removal(share, ring, leaving)
  local SEARCH_WIDTHS = { 1, 16, 256 }
  local call = redis.call

  -- A lane has moved toward the head if other transitions have removed entries.
  local function locate(lane)
    local last = math.min((lane.position - share.popped - 1) % COUNTER_RANGE + 1, ring.stored + #ring.reopened)
    for step = 1, last > 0 and #SEARCH_WIDTHS or 0 do
      local first = math.max(last - SEARCH_WIDTHS[step] + 1, 1)
      for offset, name in ipairs(read_ring(ring, first, last)) do
        if name == lane.name then
          return first + offset - 1
        end
      end
    end
    -- One that had no job to serve has usually been removed already. If not, find_arrivals finds it again.
    local index = lane.was_served and call('LPOS', ring.key, lane.name)
    return index and index + 1
  end

  local heads, index_of, indexes, is_removed = read_ring(ring, 1, #leaving), {}, {}, {}
  for i = 1, #heads do
    index_of[heads[i]] = i
  end
  for _, lane in ipairs(leaving) do
    local index = index_of[lane.name] or locate(lane)
    if index then
      indexes[#indexes + 1], is_removed[index] = index, true
    end
  end
  local count, moved, gaps = #indexes, {}, {}
  for i = 1, count do
    moved[#moved + 1] = not is_removed[i] and heads[i] or nil
    gaps[#gaps + 1] = indexes[i] > count and indexes[i] or nil
  end
  load_accounts(share, moved)
  for i = 1, #moved do
    local account = share.accounts[moved[i]]
    if account.position > 0 then
      account.position = to_position(share, gaps[i])
      mark_changed(share, account)
    end
  end
  share.popped = (share.popped + count) % COUNTER_RANGE

  return count,
    count > 0 and function()
      call('LPOP', ring.key, count)
      for i = 1, #moved do
        call('LSET', ring.key, gaps[i] - count - 1, moved[i])
      end
    end
end
