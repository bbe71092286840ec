-- Delete up to `limit` keys whose time from delete_at has passed, and return their number. Its first write is allowed
-- at maxmemory.
--@use now_ms
local function delete_expired(base, limit)
  local names, keys = redis.call('ZRANGE', base .. 'expiries', '-inf', now_ms(), 'BYSCORE', 'LIMIT', 0, limit), {}
  redis.call('ZREM', base .. 'expiries', '', unpack(names))
  for i = 1, #names do
    keys[i] = base .. names[i]
  end
  if #keys > 0 then
    redis.call('DEL', unpack(keys))
  end
  return #keys
end
