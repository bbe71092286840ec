-- Adjust the number of jobs that wait at all gates of a rule, after a change to one gate's `waiting`.
--
-- It cannot fail. It avoids HINCRBY, which the producer role lacks.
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
