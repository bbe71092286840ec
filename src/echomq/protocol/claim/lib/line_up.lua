-- line_up adds the accounts of lanes that have just got jobs to the share's line. Call it before first_in_line.
--
-- A lane's *debt* is how far its `used` is above the share's clock. An idle lane keeps its debt, but saves no credit.
-- An arrival is *quiet*, and goes first for one job, if it has no debt, or if its `used` plus one job is at most the
-- front lane's `used` plus one job. Otherwise an occasional short job would wait for a whole round of long ones.
--@use load_share
--@use load_weights
--@use fairness

-- Return the first `count` stored accounts in line that are not quiet, and those that reports have changed, in order.
local function read_front(share, count)
  local names = share.is_new and {} or redis.call('ZRANGE', share.line_key, '0', '+inf', 'BYSCORE', 'LIMIT', '0', count)
  load_accounts(share, names)
  local accounts = {}
  for _, name in ipairs(names) do
    local account = share.accounts[name]
    accounts[#accounts + 1] = account.stored_score and not account.is_listed and account or nil
  end
  for _, account in ipairs(share.beyond) do
    accounts[#accounts + 1] = not is_quiet(account) and account or nil
  end
  table.sort(accounts, function(a, b)
    return a.used < b.used
  end)
  return accounts
end

-- Make a lane quiet. Tickets are negative and count up, so quiet lanes come before all others, in order of arrival.
local function go_first(share, account)
  share.ticket = share.ticket + 1
  account.score = share.ticket
end

-- Make the lanes at the front of the line quiet, up to and including the first lane that has an estimate.
--
-- A new lane whose job a worker has released has used almost no time, and so is ahead of every lane with a backlog.
-- If only the front lane went first, a stream of released lanes would starve the lanes with a backlog.
local function let_front_go_first(share)
  for _, account in ipairs(read_front(share, fairness.SPARE_READS)) do
    go_first(share, account)
    mark_changed(share, account)
    if not account.is_listed then
      list_account(share, account)
    end
    if account.estimate > 0 then
      break
    end
  end
end

local function line_up(base, share, arrivals)
  local front = read_front(share, 1)[1]
  local new_used = share.clock -- What load_accounts has given the lanes that had no account.
  -- If too many new lanes have overtaken the front lane, it goes first as well.
  if front and share.newcomers >= fairness.MAX_NEWCOMERS then
    let_front_go_first(share)
    share.clock, share.newcomers = front.used, 0
  elseif front then
    share.clock = math.min(share.clock, front.used) -- A refund can have put the front lane below the clock.
  end

  local names = {}
  for i = 1, #arrivals do
    names[i] = arrivals[i].name
  end
  names[#arrivals + 1] = front and front.name
  local weights = load_weights(base, names)
  local front_after_job = front and front.used + charge_ms(front) * US_PER_MS / weights[#names] or 0
  for i, account in ipairs(arrivals) do
    if share.is_new and account.name == '' then
      -- The flat set needs no share while it is alone. It may have been served all along, so it is not quiet.
      account.used, account.score = account.used + i, account.used + i
    elseif account.used <= share.clock or account.used == new_used then -- It has no debt.
      account.used = share.clock + i -- These microseconds keep equal lanes in their order of arrival.
      go_first(share, account)
    elseif account.used + charge_ms(account) * US_PER_MS / weights[i] <= front_after_job then
      go_first(share, account) -- Its debt is small.
    end
    share.newcomers = share.newcomers + (front and account.estimate == 0 and 1 or 0)
    mark_changed(share, account)
    list_account(share, account)
  end
  share.waiting = share.waiting + #arrivals
end
