-- Delete up to `limit` keys whose time from delete_at has passed, and return their number. Its first write is allowed
-- at maxmemory.
--@use is_purging_suspended
--@use now_ms
--@use read_key
local function delete_expired(base, limit, now)
  now = now or now_ms()
  local names, keys = read_key('ZRANGE', base .. 'expiries', '-inf', now, 'BYSCORE', 'LIMIT', 0, limit), {}
  if names[1] and is_purging_suspended(base, now) then
    names = {}
  end
  redis.call('ZREM', base .. 'expiries', '', unpack(names))
  for i = 1, #names do
    keys[i] = base .. names[i]
  end
  if #keys > 0 then
    redis.call('DEL', unpack(keys))
  end
  return #keys
end
