-- Decide whether one claimed job may start, and count it at its gates. admit_job returns the reply of `admit`, whose
-- header has the rules and the arguments. It raises for an invalid argument or a corrupt key before it writes.
--
-- `queue` has the keys `base`, `active`, `gates` and `rules`. Its table `declared` has the rules that this script has
-- already checked and stored, by name.
--
-- The functions here pass around `job`, which has fields of the job's row, and also:
--
--   id, key, token, cost   what the worker has sent
--   unblocked_by           the name of the gate that has unblocked the job, if any
--   standby_gate           that gate, if it has unblocked the job without a reservation
--@use set_wait
--@use load_gate
--@use check_rule
--@use declare_rule
--@use format_int
--@use wait_gate
--@use load_attempt
--@use parse_int
--@use read_key

-- Return whether `gate` lets the job start: it is the job's turn, and the gate's quotas, concurrency and rate all have
-- room for the job. `second` is the job's second gate, if any.
local function has_room(base, gate, job, second, now)
  -- A job that is already a holder keeps its place. So does an unblocked job, even if its reservation has run out.
  local expiry = forget_holder(gate, job.id)
  -- It is also the turn of a job on standby, but that job only gets room that has not been reserved.
  local is_unblocked = job.unblocked_by == gate.name or (second and job.unblocked_by == second.name)
  local is_reserved = expiry ~= nil or (is_unblocked and gate ~= job.standby_gate)
  local reserved_ahead = is_reserved and 0 or gate.reserved

  if gate.pause then
    local has_other_probe = reserved_ahead > 0 or (gate.probe and gate.probe ~= job.id) -- After a pause, one job tries.
    if gate.is_key_paused or has_other_probe then
      return false
    end
  end

  local is_next
  if gate.is_ordered then
    local is_line_empty = not gate.head and #gate.finished < MAX_HEAD_SEARCH
    is_next = (gate.head == job.id or is_line_empty) and not find_missing_from_line(gate)
  else
    is_next = is_reserved or is_unblocked or not gate.has_waiting
  end

  local fits_quotas = true
  if is_next and gate.quotas then
    local reserved_cost, overtaken_cost = sum_reserved_costs(base, gate)
    if is_reserved then
      -- A job that was unblocked and then refused is *overtaken*. The other unblocked jobs leave room for its cost.
      reserved_cost = job.overtaken and 0 or overtaken_cost
    end
    -- A job whose reservation has begun has already waited for the pace. Such jobs may ask in any order.
    local has_reservation_begun = expiry and expiry - RESERVATION_MS <= now
    if has_reservation_begun then
      fits_quotas = gate.quotas.has_room(1, reserved_cost + job.cost)
    else
      fits_quotas = gate.quotas.opens_at(reserved_ahead, reserved_cost, job.cost) == now
    end
  end

  if gate.has_no_rule then
    return true
  elseif not is_next or not fits_quotas then
    return false
  end
  local has_free_slot = gate.running + reserved_ahead < (gate.concurrency or math.huge)
  local has_rate_permit = not gate.throttle or gate.throttle.left > reserved_ahead
  return has_free_slot and has_rate_permit
end

-- Return the gate that refuses the job, if any. If that is the job's second gate, also return the first gate, at which
-- the job keeps a reservation.
local function find_refusal(base, job, declared, operator, now)
  if operator and operator.is_task_paused then
    return operator
  end
  -- The first gate is the one whose jobs all need the second gate too, so that a reservation there is in no job's way.
  -- That is the declared gate, unless several tasks share it as a whole.
  local first, second = declared, operator
  if declared and operator and not declared.is_ordered then
    local has_no_key = string.find(declared.name, '^[^:]+:$')
    if has_no_key and declared.name ~= operator.name .. ':' then
      first, second = operator, declared
    end
  end
  if first and not has_room(base, first, job, second, now) then
    return first
  elseif second and not has_room(base, second, job, second, now) then
    return second, first
  end
  return nil
end

-- Record that the job belongs to the declared gate, as its probe or in its line if need be.
local function enter_declared_gate(base, gate, job, is_admitted)
  if job.gate ~= gate.name then
    redis.call('HSET', job.key, 'gate', gate.name)
  end
  if gate.pause and is_admitted then
    --@use write_gate_pause
    gate.pause.probe = job.id .. ' ' .. job.token
    write_gate_pause(base, gate.name, gate.pause)
  end
  if not gate.is_ordered then
    return
  end
  local place = redis.call('ZSCORE', gate.line, job.id)
  if not place then
    --@use join_line
    join_line(base, gate.name, job.id)
  end
  -- A negative score keeps a started job ahead, even of an older job that joins late.
  if is_admitted and tonumber(place or 0) > -1 then
    redis.call('ZADD', gate.line, '-1', job.id)
  end
end

local function charge_quotas(gate, job, refused_by)
  local quotas = gate.quotas
  if quotas.max_cost then -- An admitted job is blocked too if it pauses its key.
    redis.call('HSET', job.key, 'cost', format_int(job.cost))
  end
  if not refused_by then
    quotas.spend(job.cost)
    redis.call('HDEL', job.key, 'overtaken')
  elseif quotas.max_cost and refused_by == gate and job.unblocked_by == gate.name and not job.standby_gate then
    redis.call('HSET', job.key, 'overtaken', 1)
  end
  quotas.save()
end

local function admit_job(queue, now, job_key, id, token, name, rule, task, cost)
  local call, base = redis.call, queue.base
  local job, status, rejection =
    load_attempt(job_key, token, 'group', 'cancel', 'steps', 'wait', 'gate', 'ordered', 'overtaken')
  if status == 'broken' then
    return rejection
  end
  if not job or (job.cancel and not job.steps) or not read_key('ZSCORE', queue.active, id) then
    return { 'stale' }
  end
  local rule_name = string.match(name, '^[^:]+:')
  local is_declared = queue.declared[rule_name or ''] == rule
  if name ~= '' and not is_declared then
    check_rule(rule_name and rule or '')
  end
  local other_name -- A gate has two names while encryption is being turned on or off.
  if string.find(name, '+', 1, true) then
    --@use pick_gate
    name, other_name = pick_gate(base, name, id)
  end
  local stored_rule = rule_name and not is_declared and read_key('HGET', queue.rules, rule_name)
  local declared = rule_name and load_gate(base, name, now, rule)
  local operator = task ~= '' and load_gate(base, task, now)
  local gates = declared and { declared, operator or nil } or { operator or nil }
  if not is_declared then
    read_key('ZCARD', queue.gates) -- type check
  end
  local quotas = declared and declared.quotas
  job.id, job.key, job.token = id, job_key, token
  job.cost = cost and parse_int('cost', cost, 0, quotas and quotas.max_cost or 0) or 0

  if job.wait then
    local last_gate, last_wait = wait_gate(job)
    job.unblocked_by = last_wait == 'unblocked' and last_gate
  end
  for _, gate in ipairs(gates) do
    if gate.name == job.unblocked_by and gate.has_waiting and not gate.expiries[id] then
      --@use try_read
      job.standby_gate = try_read('ZSCORE', gate.standby, id) and gate
    end
  end
  -- A job whose key has changed leaves its former gate, or two jobs could each wait at the gate that the other holds.
  local former_name = declared and job.gate ~= name and job.gate
  local leave_former_gate, pass_from_standby
  if former_name or job.standby_gate then -- Both are rare, and need the code that unblocks jobs.
    --@use open_gates
    --@use leave_gate
    --@use end_standby
    if former_name then
      check_gate_keys(base)
      -- This only checks the types. The gate is loaded again once the job has left it and the rule has been stored.
      load_gate(base, former_name, now, string.match(former_name, '^[^:]+:') == rule_name and rule or nil)
    end
    leave_former_gate = function()
      leave_gate(base, former_name, id)
      open_gates(base, { load_gate(base, former_name, now) }, {}, now)
    end
    pass_from_standby = function()
      end_standby(base, job.standby_gate.name, id)
      charge_standby(base, job.standby_gate, id, job.group)
    end
  end
  local refused_by, reserved_at = find_refusal(base, job, declared, operator, now)

  for _, gate in ipairs(gates) do
    call('ZREM', gate.holders, id) -- It is allowed at maxmemory, and so is every write after the first.
  end
  if job.wait then
    set_wait(job_key)
  end
  if declared then
    if not is_declared then
      declare_rule(queue.rules, rule_name, rule, stored_rule, now)
      queue.declared[rule_name] = rule
    end
    enter_declared_gate(base, declared, job, not refused_by)
  end
  -- If a rate or quota limits a gate and jobs are blocked, `advance_gates` has to schedule the next job right away.
  local needs_advance = false
  if job.standby_gate and job.standby_gate ~= refused_by then -- Otherwise `block` does, so no later job takes the turn.
    pass_from_standby()
    needs_advance = true
  end
  -- Count the job at each gate. A holder's score is 0 if it runs, and otherwise the end of its reservation.
  local reservation_end = format_int(now + RESERVATION_MS)
  for _, gate in ipairs(gates) do
    call('ZADD', queue.gates, reservation_end, gate.name)
    if not refused_by and (gate.concurrency or gate.pause) then
      call('ZADD', gate.holders, '0', id)
    elseif gate == reserved_at then
      call('ZADD', gate.holders, reservation_end, id)
    end
    if gate.throttle then
      gate.throttle.spend(refused_by and 0 or 1)
      gate.throttle.save()
      needs_advance = needs_advance or gate.has_waiting
    end
  end
  if quotas then
    charge_quotas(declared, job, refused_by)
    needs_advance = needs_advance or declared.has_waiting
  end
  if former_name then
    leave_former_gate()
  end
  if refused_by then
    return { 'refused', refused_by.name }
  end

  local is_late = declared and declared.is_ordered and not (job.ordered and job.gate == name)
  local late = is_late and 1 or 0
  if former_name and former_name ~= other_name then
    local hashed = '^[^:]+:' .. string.rep('%x', 32)
    late = (string.find(name, hashed) or string.find(former_name, hashed)) and 2 or late
  end
  return { 'admitted', needs_advance and 1 or 0, late }
end
