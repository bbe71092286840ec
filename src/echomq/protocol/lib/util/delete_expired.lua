-- Delete up to `limit` keys whose time has passed, and return their number. Keys that must not be evicted have no TTL.
-- Instead, delete_at lists them in the sorted set `expiries`, by their name without the queue's prefix `base`.
--
-- Nothing is deleted for a while after the server's clock has jumped.
--@use is_purging_suspended
--@use now_ms
--@use read_key
local function delete_expired(base, limit, now)
  now = now or now_ms()
  local names, keys = read_key('ZRANGE', base .. 'expiries', '-inf', now, 'BYSCORE', 'LIMIT', 0, limit), {}
  if names[1] and is_purging_suspended(base, now) then
    names = {}
  end
  -- The empty name keeps this command valid without any names. It is therefore always the first write, and a deletion.
  -- At maxmemory, the server only checks a script's first write, so the caller can write afterwards.
  redis.call('ZREM', base .. 'expiries', '', unpack(names))
  for i = 1, #names do
    keys[i] = base .. names[i]
  end
  if #keys > 0 then
    redis.call('DEL', unpack(keys))
  end
  return #keys
end
