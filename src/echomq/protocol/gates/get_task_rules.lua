-- get_task_rules: Read the rules that operators have set and that workers have declared.
--
-- Keys:
--   gate_rules  rules by name (hash)
--   base        the queue's key prefix
-- Reply:
--   `[[name, concurrency, rate, mode, waiting], ...]`: the name of a declared rule ends with a colon
--
-- `waiting` counts the jobs at the gate with that name, and so not those at the gates of keys. Invalid rules are skipped.
--@use try_read
--@use split_rule

local stored, reply = redis.call('HGETALL', gate_rules_key), {}
for i = 1, #stored, 2 do
  local name, concurrency, rate, mode = stored[i], split_rule(stored[i + 1])
  if mode then
    reply[#reply + 1] = { name, concurrency, rate, mode, try_read('ZCARD', base_key .. 'gate:waiting:' .. name) or 0 }
  end
end
return reply
