-- Stop a job waiting at a gate, because an operator has promoted or rescheduled it. It asks the gate again after its
-- next claim. `job` has the row's `attempts`, `wait` and `gate`.
--
-- It keeps its place if jobs run in order, but gives up any reserved slot. The score 0 in `gates` has the next sweep
-- pass that slot on. It cannot fail.
--@use wait_gate
--@use remove_waiting
--@use set_wait
local function end_block(base, id, job)
  local blocker = wait_gate(job)
  if not blocker then
    return
  end
  remove_waiting(base, blocker, id)
  for _, gate in ipairs({ blocker, job.gate or nil }) do
    if redis.pcall('ZREM', base .. 'gate:holders:' .. gate, id) == 1 then
      redis.pcall('ZADD', base .. 'gates', 'XX', 0, gate)
    end
  end
  set_wait(base .. 'job:' .. id, job.attempts, 'delay')
end
