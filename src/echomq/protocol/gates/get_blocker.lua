-- get_blocker: Describe the gate at which a job is blocked, or waits for a permit.
--
-- Keys:
--   job   job row (hash)
--   base  the queue's key prefix
-- Args:
--   id    job id
-- Reply:
--   `[gate, slots, opens_at, head, head_state]`: values that do not hold the job back are empty
--   `[]`: the job does not wait at a gate
--   `WRONGTYPE`: a key has the wrong type
--
-- `slots` is the concurrency limit, `opens_at` the time of the next permit, and `head` the first job of an ordered
-- gate.
--@use read_row
--@use now_ms
--@use load_gate
--@use wait_gate

local job, rejection = read_row(job_key, 'wait')
if not job then
  return rejection
end
local name, now = wait_gate(job), now_ms()
local gate = name and load_gate(base_key, name, now)
if not gate or not (is_blocked(base_key, id) or (forget_holder(gate, id) or 0) > now + RESERVATION_MS) then
  return {}
end
local head = gate.is_ordered and gate.head ~= id and gate.head
local is_full = not head and gate.concurrency and gate.running + gate.reserved >= gate.concurrency
return {
  name, is_full and gate.concurrency or '', gate.throttle and gate.throttle.refill_at() or '', head or '',
  head and redis.call('HGET', base_key .. 'job:' .. head, 'state') or '',
}
