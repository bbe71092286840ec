-- Stop treating a job as blocked after an operator has given it a due time. It asks again when it is claimed.
--@use remove_waiting
local function end_block(base, id, blocked_by)
  local gate = string.match(blocked_by, ' (.+)$')
  if gate and remove_waiting(base, gate, id) then
    redis.call('HSET', base .. 'job:' .. id, 'blocked_by', '0')
  end
end
