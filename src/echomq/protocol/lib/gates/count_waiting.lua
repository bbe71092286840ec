-- Add `change` to the number of jobs that a limit blocks. A limit such as `mail` has one gate for each key, named
-- `mail:<hash of the key>`, and each gate has its own set of blocked jobs. The total of all those sets is kept in the
-- field `#mail:` of the hash `gate_rules`.
--
-- This never fails the script. It avoids HINCRBY, because producers run it too and their ACL does not allow that
-- command.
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
