-- Take a job out of a gate, and make the gate due, or the jobs behind it would wait for the next idle check.
--
-- It cannot fail, and skips keys of the wrong type.
--@use remove_waiting
local function leave_gate(base, gate, id)
  redis.pcall('ZREM', base .. 'gate:holders:' .. gate, id)
  redis.pcall('ZREM', base .. 'gate:line:' .. gate, id)
  remove_waiting(base, gate, id)
  redis.pcall('ZADD', base .. 'gates', 'XX', 0, gate)
end
