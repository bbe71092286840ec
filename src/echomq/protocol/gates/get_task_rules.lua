-- get_task_rules: List the limits and pauses of tasks, both those set by operators and those declared in code.
--
-- Keys:
--   gate_rules  rules by name (hash)
-- Reply:
--   `[[name, concurrency, rate, mode, waiting], ...]`: the name of a declared rule ends with a colon
--
-- A *rule* is the limit of one task, stored as `<concurrency>|<rate>|<mode>`, where each part may be empty. For
-- example, `5||` allows five jobs at a time. The mode is `paused`, or `block` or `skip` if jobs run in order. An
-- operator's rule has the name of the task, such as `mail`. A rule that is *declared* in the task's code has a name
-- such as `mail:`.
--
-- `waiting` is the number of jobs that the rule holds back, which the field `#<name>` stores. Fields that are not valid
-- rules, such as those counts, are skipped.
--@use parse_counter
--@use split_rule
--@use read_key

local stored, reply = read_key('HGETALL', gate_rules_key), {}
for i = 1, #stored, 2 do
  local name, concurrency, rate, mode = stored[i], split_rule(stored[i + 1])
  if mode then
    local waiting = parse_counter(redis.call('HGET', gate_rules_key, '#' .. name) or '0') or 0
    reply[#reply + 1] = { name, concurrency, rate, mode, waiting }
  end
end
return reply
