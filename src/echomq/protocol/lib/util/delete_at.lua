-- Arrange for a key to be deleted after the time `at_ms`, without giving it a TTL. The `volatile-*` eviction policies
-- can evict any key that has a TTL, and some keys, such as the state of a rate limit, must last until their time.
--
-- The key is listed in its queue's sorted set `expiries`, from which delete_expired deletes it later. A key without a
-- queue's prefix is never deleted, which is acceptable because there are few of them.
local function delete_at(key, at_ms)
  local base, name = string.match(key, '^(emq:{.-}:)(.*)$')
  if base then
    redis.pcall('ZADD', base .. 'expiries', string.format('%.0f', at_ms), name)
  end
end
