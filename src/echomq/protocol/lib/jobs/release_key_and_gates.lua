-- Release the unique key and the gates of a job that is being discarded. Call this before delete_job.
--
-- Otherwise a key with a period would take the missing job for a completed one. Corrupt keys are left alone.
local function release_key_and_gates(base, id)
  local row = redis.pcall('HMGET', base .. 'job:' .. id, 'unique', 'gate', 'blocked_by')
  for _, gate in ipairs({ row[2] or false, row[3] and string.match(row[3], ' (.+)$') or false }) do
    if gate then
      --@use leave_gate
      leave_gate(base, gate, id)
    end
  end
  local did = row[1]
  if did and redis.pcall('GET', base .. 'de:' .. did) == id then
    redis.call('DEL', base .. 'de:' .. did, base .. 'de:' .. did .. ':period')
    redis.pcall('ZREM', base .. 'unique', did)
    redis.pcall('HDEL', base .. 'lua_only', 'follows:' .. did)
  end
end
