-- A task's code can *declare* a limit, such as `5||` for five jobs at a time. Workers send that *rule* with `admit` and
-- `sweep_gates`, and declare_rule stores it in the hash `rules_key` as `<rule>|<time of the declaration>`. The time
-- lets sweep_gates delete a rule that no worker declares any more, by passing nil as `rule`. `stored` is the current
-- value. To save writes, an unchanged rule only gets a new time every 10 seconds.
--
-- The field '' has the time of the last change to any rule. It makes sweep_gates check again whether the jobs that wait
-- for a limit can start.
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
    -- The + 1 makes the change later than any check that has run in the same millisecond.
    redis.call('HSET', rules_key, '', format_int(now + 1))
  end
end
