-- admit: Ask whether a claimed job may start, and if so, count it against the limits of its task.
--
-- Keys:
--   job         job row (hash)
--   active      active jobs by lease deadline (zset)
--   gates       gate names by the time of their next check (zset)
--   gate_rules  rules by name (hash)
--   base        the queue's key prefix
-- Args:
--   id          job id
--   token       fencing token from the claim
--   gate        the gate of the limit in the task's code, `<limit>:<key>`, or empty
--   rule        the concurrency, rate, quotas and mode of that limit, which are stored
--   task        the task's name if an operator has paused or limited it, or empty; it names a second gate
--   [cost]      what the job takes from the [quotas](gates.md#quotas) that count costs
-- Reply:
--   `["admitted", advance, late]`: the job may start; if `advance` is 1, call `advance_gates` now
--   `["refused", gate]`: acknowledge the job with `block`
--   `["stale"]`: the caller does not hold the job, or the job is cancelled and has no steps to clean up
--   `WRONGTYPE`: a key has the wrong type
--
-- Claims ignore the limits of tasks, so a worker calls this between claiming and starting a job of a limited task. A
-- [gate](gates.md) enforces one limit, such as five jobs at a time for each customer. A job has to pass up to two
-- gates: the one that the task's code *declares*, and the one of a limit that an operator has set. A refused job is
-- *blocked* until `advance_gates` finds room and *unblocks* it, and asks again after its next claim.
--
-- A gate's *holders* are its running jobs and the jobs with a *reservation*, which keeps a slot free for an unblocked
-- job for a few seconds. An ordered gate also has a *line* of jobs, of which only the first, the *head*, may start. A
-- *quota* limits the jobs, or their total cost, in a period, and its *pace* spreads them over that period.
--
-- A job that its second gate refuses keeps a reservation at its first gate, so that the two gates do not pass jobs back
-- and forth. A job that is refused because its task is paused keeps no reservation.
--
-- A gate that is [paused](gates.md#pauses) refuses every job. After the pause, it admits one job at a time, the *probe*,
-- until `advance_gates` reports that the probe has succeeded.
--
-- `late` reports that the producer and the worker disagree. It is 1 if the job was enqueued without its ordered gate,
-- and has only now joined the line. It is 2 if the job was enqueued for another gate, and either name has a key that
-- [encryption has hashed](encryption.md#hashed-keys).
--@use set_wait
--@use now_ms
--@use load_gate
--@use add_waiting
--@use check_rule
--@use declare_rule
--@use join_line
--@use wait_gate
--@use load_attempt
--@use pick_gate
--@use parse_int
--@use read_key
--@use try_read

local call, base, now = redis.call, base_key, now_ms()
local job, status, rejection =
  load_attempt(job_key, token, 'group', 'cancel', 'steps', 'wait', 'gate', 'ordered', 'overtaken')
if status == 'broken' then
  return rejection
end
if not job or (job.cancel and not job.steps) or not read_key('ZSCORE', active_key, id) then
  return { 'stale' }
end
local rule_name = string.match(gate, '^[^:]+:')
if gate ~= '' then
  check_rule(rule_name and rule or '')
end
local other_name -- A gate has two names while encryption is being turned on or off.
gate, other_name = pick_gate(base, gate, id)
local stored_rule = rule_name and read_key('HGET', gate_rules_key, rule_name)
local declared = rule_name and load_gate(base, gate, now, rule)
local operator = task ~= '' and load_gate(base, task, now)
read_key('ZCARD', gates_key) -- type check
local quotas = declared and declared.quotas
local own_cost = cost and parse_int('cost', cost, 0, quotas and quotas.max_cost or 0) or 0
local leave_former_gate
-- A job whose key has changed leaves its former gate, or two jobs could each wait at the gate that the other holds.
if declared and job.gate and job.gate ~= gate then
  --@use open_gates
  --@use leave_gate
  check_gate_keys(base)
  -- This only checks the types. The gate is loaded again once the job has left it and the rule has been stored.
  load_gate(base, job.gate, now, string.match(job.gate, '^[^:]+:') == rule_name and rule or nil)
  leave_former_gate = function()
    leave_gate(base, job.gate, id)
    open_gates(base, { load_gate(base, job.gate, now) }, {}, now)
  end
end

local last_gate, last_wait = wait_gate(job)
local unblocked_by = last_wait == 'unblocked' and last_gate

-- The first gate is the one whose jobs all need the second gate too, so that a reservation there is in no job's way.
-- That is the declared gate, unless several tasks share it as a whole.
local first, second = declared, operator
if operator and gate == rule_name and gate ~= task .. ':' and not declared.is_ordered then
  first, second = operator, declared
end
local standby_gate -- The gate that has unblocked the job without a reservation.
for _, each in ipairs({ declared or false, operator }) do
  if each and each.name == unblocked_by and each.has_waiting and not each.expiries[id] then
    standby_gate = try_read('ZSCORE', each.standby, id) and each
  end
end

-- Return whether the gate `each` lets the job start: it is the job's turn, and the gate's quotas, concurrency and rate
-- all have room for the job.
local function has_room(each)
  -- A job that is already a holder keeps its place. So does an unblocked job, even if its reservation has run out.
  local expiry = forget_holder(each, id)
  -- It is also the turn of a job on standby, but that job only gets room that has not been reserved.
  local is_unblocked = unblocked_by == each.name or (second and unblocked_by == second.name)
  local is_reserved = expiry ~= nil or (is_unblocked and each ~= standby_gate)
  local reserved_ahead = is_reserved and 0 or each.reserved

  if each.pause then
    local has_other_probe = reserved_ahead > 0 or (each.probe and each.probe ~= id) -- After a pause, one job tries.
    if each.is_key_paused or has_other_probe then
      return false
    end
  end

  local is_next
  if each.is_ordered then
    local is_line_empty = not each.head and #each.finished < MAX_HEAD_SEARCH
    is_next = (each.head == id or is_line_empty) and not find_missing_from_line(each)
  else
    is_next = is_reserved or is_unblocked or not each.has_waiting
  end

  local fits_quotas = true
  if is_next and each.quotas then
    local reserved_cost, overtaken_cost = sum_reserved_costs(base, each)
    if is_reserved then
      -- A job that was unblocked and then refused is *overtaken*. The other unblocked jobs leave room for its cost.
      reserved_cost = job.overtaken and 0 or overtaken_cost
    end
    -- A job whose reservation has begun has already waited for the pace. Such jobs may ask in any order.
    local has_reservation_begun = expiry and expiry - RESERVATION_MS <= now
    if has_reservation_begun then
      fits_quotas = each.quotas.has_room(1, reserved_cost + own_cost)
    else
      fits_quotas = each.quotas.opens_at(reserved_ahead, reserved_cost, own_cost) == now
    end
  end

  if each.has_no_rule then
    return true
  elseif not is_next or not fits_quotas then
    return false
  end
  local has_free_slot = each.running + reserved_ahead < (each.concurrency or math.huge)
  local has_rate_permit = not each.throttle or each.throttle.left > reserved_ahead
  return has_free_slot and has_rate_permit
end

-- Find the gate that refuses the job, if any.
local refused_by
local keeps_reservation = false -- at the first gate, while the job waits for the second
if operator and operator.is_task_paused then
  refused_by = operator
elseif first and not has_room(first) then
  refused_by = first
elseif second and not has_room(second) then
  refused_by, keeps_reservation = second, true
end

-- Delete the row's reason for waiting first. A deletion is allowed at maxmemory, and so is every write after the first.
set_wait(job_key)
if declared then
  declare_rule(gate_rules_key, rule_name, rule, stored_rule, now)
  call('HSET', job_key, 'gate', gate)
  if declared.pause and not refused_by then
    --@use write_gate_pause
    declared.pause.probe = id .. ' ' .. token
    write_gate_pause(base, gate, declared.pause)
  end
  if declared.is_ordered then
    local place = call('ZSCORE', declared.line, id)
    if not place then
      join_line(base, gate, id)
    end
    if not refused_by then -- A negative score keeps a started job ahead, even of an older job that joins late.
      call('ZADD', declared.line, format_int(math.min(tonumber(place or 0), -1)), id)
    end
  end
end
-- Count the job at each gate. A holder's score is 0 if it runs, and otherwise the end of its reservation.
-- If a rate or quota limits the gate and jobs are blocked, `advance_gates` has to schedule the next job right away.
local needs_advance = false
if standby_gate and standby_gate ~= refused_by then -- Otherwise `block` does, so no later job takes the turn.
  --@use end_standby
  end_standby(base, standby_gate.name, id)
  charge_standby(base, standby_gate, id, job.group)
  needs_advance = true
end
for _, each in ipairs({ declared or false, operator }) do
  if each then
    call('ZREM', each.holders, id)
    call('ZADD', gates_key, format_int(now + RESERVATION_MS), each.name)
    if not refused_by and (each.concurrency or each.pause) then
      call('ZADD', each.holders, 0, id)
    elseif keeps_reservation and each == first then
      call('ZADD', each.holders, format_int(now + RESERVATION_MS), id)
    end
    if each.throttle then
      each.throttle.spend(refused_by and 0 or 1)
      each.throttle.save()
      needs_advance = needs_advance or each.has_waiting
    end
  end
end
if quotas then
  if quotas.max_cost then -- An admitted job is blocked too if it pauses its key.
    call('HSET', job_key, 'cost', format_int(own_cost))
  end
  if not refused_by then
    quotas.spend(own_cost)
    call('HDEL', job_key, 'overtaken')
  elseif quotas.max_cost and refused_by == declared and unblocked_by == gate and not standby_gate then
    call('HSET', job_key, 'overtaken', 1)
  end
  quotas.save()
  needs_advance = needs_advance or declared.has_waiting
end
if leave_former_gate then
  leave_former_gate()
end
if refused_by then
  return { 'refused', refused_by.name }
end
local is_late = declared and declared.is_ordered and not (job.ordered and job.gate == gate)
local late = is_late and 1 or 0
if leave_former_gate and job.gate ~= other_name then
  local hashed = '^[^:]+:' .. string.rep('%x', 32)
  late = (string.find(gate, hashed) or string.find(job.gate, hashed)) and 2 or late
end
return { 'admitted', needs_advance and 1 or 0, late }
