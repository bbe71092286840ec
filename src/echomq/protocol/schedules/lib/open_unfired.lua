-- Open `schedules_unfired`, which has the schedules whose latest tick got no job. The score is the first such tick since
-- the last job. These schedules are no longer due, so the health check could not find them among thousands of others.
--
-- Call this before the first write. The result has the `key`, and the functions `add(name, tick)` and `remove(name)`.
--@use read_key
local function open_unfired(schedules)
  local key = schedules .. '_unfired'
  local exists = read_key('ZCARD', key) > 0
  local unfired = { key = key }
  function unfired.add(name, tick)
    local since = tonumber(redis.call('ZSCORE', key, name))
    if not since or since > tonumber(tick) then -- It is later if the server's clock has gone back.
      redis.call('ZADD', key, tick, name)
    end
  end
  function unfired.remove(name)
    if exists then
      redis.call('ZREM', key, name)
    end
  end
  return unfired
end
