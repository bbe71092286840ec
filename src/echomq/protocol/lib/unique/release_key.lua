-- Release the unique key of a job that is being discarded, if the job still holds it. Call this before delete_job.
--
-- Otherwise a key with a period would take the missing job for a completed one. Corrupt keys are left alone.
local function release_key(base, id)
  local did = redis.pcall('HGET', base .. 'job:' .. id, 'unique')
  if type(did) == 'string' and redis.pcall('GET', base .. 'de:' .. did) == id then
    redis.call('DEL', base .. 'de:' .. did, base .. 'de:' .. did .. ':period')
    redis.pcall('ZREM', base .. 'unique', did)
    redis.pcall('HDEL', base .. 'lua_only', 'follows:' .. did)
  end
end
