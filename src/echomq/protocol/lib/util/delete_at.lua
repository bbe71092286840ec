-- Have a key of a queue deleted some time after `at_ms`. A guarantee depends on it until then, and under the
-- `volatile-*` policies the server could evict a key that has a TTL. Global keys are few, and are kept.
local function delete_at(key, at_ms)
  local base, name = string.match(key, '^(emq:{.-}:)(.*)$')
  if base then
    redis.pcall('ZADD', base .. 'expiries', string.format('%.0f', at_ms), name)
  end
end
