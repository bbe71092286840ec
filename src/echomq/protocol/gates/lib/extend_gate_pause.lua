-- Return the pause that a gate has once the job `by`, or an operator if `by` is empty, has asked for `duration` ms. A
-- nil `duration` lasts until the gate is resumed. A `stored` pause that ends later stays as it is. This writes nothing.
--@use read_key
local MAX_GATE_PAUSE_MS = 31536000000

local function extend_gate_pause(base, stored, now, duration, by)
  read_key('HLEN', base .. 'gate_pause_info') -- type check
  local ends_at = now + (duration or math.huge)
  if stored and stored.ends_at >= ends_at then
    return stored
  end
  return { ends_at = ends_at, duration = duration or 0, by = by, probe = '' }
end
