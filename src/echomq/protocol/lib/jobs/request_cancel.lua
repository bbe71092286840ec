-- Ask the worker of an active job to stop it. This is safe as a script's first write.
--
-- A claimed job that its gate has not yet let start (by the score 0 among its holders) never will, so it leaves the
-- gate. One with durable steps keeps its place, because it may have undos to run.
--@use to_utf8
local function request_cancel(base, id, reason)
  local job_key = base .. 'job:' .. id
  local claim, gate, has_steps = unpack(redis.call('HMGET', job_key, 'claim', 'gate', 'steps'))
  local event = cjson.encode({
    event = 'cancel',
    job = to_utf8(id),
    reason = to_utf8(reason),
    claim = claim and to_utf8(claim) or nil,
  })
  redis.call('HDEL', job_key, 'resume') -- It is allowed at maxmemory, and so is every write after the first.
  redis.call('HSET', job_key, 'cancel', reason)
  redis.pcall('PUBLISH', base .. 'cancels', event)
  if gate and not has_steps and tonumber(redis.pcall('ZSCORE', base .. 'gate:holders:' .. gate, id)) ~= 0 then
    --@use leave_gate
    leave_gate(base, gate, id)
  end
end
