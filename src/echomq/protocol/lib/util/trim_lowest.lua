-- Cap a sorted set at `max_size` members by removing those with the lowest scores. One call removes at most 1000, so
-- that it does not block the server.
local function trim_lowest(key, max_size)
  local excess = math.min(redis.call('ZCARD', key) - max_size, 1000)
  if excess > 0 then
    redis.call('ZREM', key, unpack(redis.call('ZRANGE', key, 0, excess - 1)))
  end
end
