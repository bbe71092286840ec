-- Remove a job from all sets of a gate. The score 0 in `gates` has the next sweep unblock the jobs behind it.
--
-- It cannot fail, and skips keys of the wrong type.
--@use remove_waiting
local function leave_gate(base, gate, id)
  redis.pcall('ZREM', base .. 'gate:holders:' .. gate, id)
  redis.pcall('ZREM', base .. 'gate:line:' .. gate, id)
  remove_waiting(base, gate, id)
  redis.pcall('ZADD', base .. 'gates', 'XX', 0, gate)
end
