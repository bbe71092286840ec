-- Take a job out of a gate, and make the gate due, or the jobs behind it would wait for the next idle check.
--
-- It cannot fail, and skips keys of the wrong type.
local function leave_gate(base, gate, id)
  for _, kind in ipairs({ 'holders', 'waiting', 'line' }) do
    redis.pcall('ZREM', base .. 'gate:' .. kind .. ':' .. gate, id)
  end
  redis.pcall('ZADD', base .. 'gates', 'XX', 0, gate)
end
