-- End the wait of a job at a gate after an operator has given it a due time. `job` has `attempts`, `wait` and `gate`.
--
-- It keeps its place in an ordered line, but its reservations go to other jobs. It cannot fail.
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
