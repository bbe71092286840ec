-- Remove up to 1000 of the members with the lowest scores, so that at most `max_size` remain.
local function trim_lowest(key, max_size)
  local excess = math.min(redis.call('ZCARD', key) - max_size, 1000)
  if excess > 0 then
    redis.call('ZREM', key, unpack(redis.call('ZRANGE', key, 0, excess - 1)))
  end
end
