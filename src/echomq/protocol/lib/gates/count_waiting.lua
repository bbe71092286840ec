-- Add `change` to the number of jobs that a limit blocks. A limit has one gate per key, such as `mail:<hash>`, and
-- their total is in the field `#mail:` of `gate_rules`.
--
-- It cannot fail. It avoids HINCRBY, which the ACL of a producer does not allow.
--@use try_read
--@use parse_counter
--@use format_int
local function count_waiting(base, gate, change)
  local rules_key, field = base .. 'gate_rules', '#' .. string.match(gate, '^[^:]*:?')
  local count = (parse_counter(try_read('HGET', rules_key, field) or '0') or 0) + change
  if count > 0 then
    redis.pcall('HSET', rules_key, field, format_int(count))
  else
    redis.pcall('HDEL', rules_key, field)
  end
end
