-- Release the unique key and the gates of a job that is being discarded. Call this before delete_job.
--
-- Otherwise a key with a period would take the missing job for a completed one, and the jobs behind it at a gate would
-- wait for the next idle check. Corrupt keys are left alone.
local function release_key_and_gates(base, id)
  local row = redis.pcall('HMGET', base .. 'job:' .. id, 'unique', 'gate', 'blocked_by')
  for _, gate in ipairs({ row[2] or false, row[3] and string.match(row[3], ' (.+)$') or false }) do
    if gate then
      redis.pcall('ZREM', base .. 'gate:waiting:' .. gate, id)
      redis.pcall('ZREM', base .. 'gate:holders:' .. gate, id)
      redis.pcall('ZADD', base .. 'gates', 'XX', 0, gate)
    end
  end
  local did = row[1]
  if did and redis.pcall('GET', base .. 'de:' .. did) == id then
    redis.call('DEL', base .. 'de:' .. did, base .. 'de:' .. did .. ':period')
    redis.pcall('ZREM', base .. 'unique', did)
    redis.pcall('HDEL', base .. 'lua_only', 'follows:' .. did)
  end
end
