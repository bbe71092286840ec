-- Remove the given ids from the jobs that a gate blocks, and return whether any was among them. It cannot fail.
--@use count_waiting
local function remove_waiting(base, gate, ...)
  local removed = ... and tonumber(redis.pcall('ZREM', base .. 'gate:waiting:' .. gate, ...)) or 0
  if removed > 0 then
    count_waiting(base, gate, -removed)
    redis.pcall('ZREM', base .. 'gate_lanes', ...)
  end
  return removed > 0
end
