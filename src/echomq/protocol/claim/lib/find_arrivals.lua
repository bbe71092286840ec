-- Two structures list the lanes that can start a job. The *ring* is common to all implementations of the protocol, and
-- every script keeps it up to date. The share's *line* orders the same lanes by worker time, and only `take` knows it.
-- Two functions keep them in step: find_arrivals finds the lanes that have entered the ring, and plan_ring_removal
-- takes lanes off it.
--@use load_share
--@use fairness

-- Return the accounts of the lanes that are on the ring but not yet in the share's line, in order of arrival.
--
-- Other transitions and other clients only maintain the ring. They append to it, so if `known` lanes are in line, the
-- new ones normally follow the first `known` entries. See read_ring for `ring`.
local function find_arrivals(share, ring, known, max_count)
  local arrivals, accounts = {}, share.accounts

  -- Return the names at these indexes of the ring, counted from 1, and load their accounts.
  local function read(first, last)
    local names = redis.call('LRANGE', ring.key, first - 1, last - 1)
    load_accounts(share, names)
    return names
  end

  -- Record where these lanes are on the ring. A lane that had no position was idle, and so has just arrived.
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

  if ring.length > 0 then
    -- A lane that another transition has taken off the ring is still in line. The new ones then begin earlier.
    local first, step = ring.length <= fairness.SHORT_RING and 1 or math.max(math.min(known, ring.length), 1), 1
    local last = math.min(first + max_count, ring.length)
    local names = read(first, last)
    while first > 1 and step <= fairness.MAX_STEP_BACK and accounts[names[1]].position == 0 do
      first, step = math.max(first - step, 1), step * 4
      names = read(first, last)
    end
    note_positions(first, names)

    -- The base protocol's claims rotate the ring, which can put a new lane anywhere. Sweep it quickly if the numbers
    -- show that one is missing, and otherwise slowly.
    local is_missing = known + #arrivals < last
    if first > 1 and (is_missing or share.takes % fairness.TAKES_PER_SLOW_SWEEP == 0) then
      local size = is_missing and fairness.FAST_SWEEP_SIZE or fairness.SLOW_SWEEP_SIZE
      local sweeps_so_far = is_missing and share.takes or share.takes / fairness.TAKES_PER_SLOW_SWEEP
      first = sweeps_so_far % math.ceil(ring.length / size) * size + 1
      note_positions(first, read(first, first + size - 1))
    end
  end
  if ring.reopened[1] then
    load_accounts(share, ring.reopened)
    note_positions(ring.length + 1, ring.reopened)
  end
  return arrivals
end
