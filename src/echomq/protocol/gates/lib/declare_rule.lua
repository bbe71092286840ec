-- Store a declared rule, given the `stored` value, or delete it if `rule` is nil. A change makes all idle gates due.
--@use split_rule
--@use format_int
local function declare_rule(rules_key, name, rule, stored, now)
  local concurrency, rate, mode, declared_at = split_rule(stored)
  local is_changed = stored and rule ~= table.concat({ concurrency, rate, mode }, '|')
  if is_changed or now - (declared_at or 0) >= 10000 then
    redis.call('HDEL', rules_key, name) -- It is allowed at maxmemory, and so is every write after the first.
    if rule then
      redis.call('HSET', rules_key, name, rule .. '|' .. format_int(now))
    end
  end
  if is_changed then
    redis.call('HSET', rules_key, '', format_int(now + 1))
  end
end
