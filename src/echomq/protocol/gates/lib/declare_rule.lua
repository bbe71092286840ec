-- Store the limit that a worker's code declares for a task (see split_rule), or delete it if `rule` is nil. `stored` is
-- the current value. Workers keep declaring their rules, so an unchanged one only gets a new timestamp every 10
-- seconds.
--
-- The field '' has the time of the last change, which makes sweep_gates check the idle gates again.
--@use split_rule
--@use format_int
local function is_rule_changed(rule, stored)
  local concurrency, rate, mode = split_rule(stored)
  return stored and rule ~= table.concat({ concurrency, rate, mode }, '|')
end

local function declare_rule(rules_key, name, rule, stored, now)
  local is_changed, declared_at = is_rule_changed(rule, stored), select(4, split_rule(stored))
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
