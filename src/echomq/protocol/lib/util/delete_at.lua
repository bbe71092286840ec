-- List a key for delete_expired to delete after `at_ms`. This replaces a TTL for keys that must last until then, since
-- the `volatile-*` policies can evict any key with a TTL. Keys that belong to no queue are few, and are never deleted.
local function delete_at(key, at_ms)
  local base, name = string.match(key, '^(emq:{.-}:)(.*)$')
  if base then
    redis.pcall('ZADD', base .. 'expiries', string.format('%.0f', at_ms), name)
  end
end
