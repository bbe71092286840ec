-- set_max_backlog: Set or remove a backlog limit.
--
-- Keys:
--   backlog  backlog limits and count (hash)
-- Args:
--   field    `max` for the queue, `lane_max` for the default of its lanes, or `g:<group>` for one lane
--   most     maximum ready jobs, 1 to 999999999999999, `unlimited`, or empty to remove the field
-- Reply:
--   `1`: updated
--   `WRONGTYPE`: the key is not a hash
--
-- Jobs beyond the limit stay. The count goes with the queue's limit, so that the key only exists while there is a
-- limit. HDEL comes first so that this works at maxmemory.
--@use parse_int

if field ~= 'max' and field ~= 'lane_max' and string.sub(field, 1, 2) ~= 'g:' then
  return redis.error_reply('ERR field must be max, lane_max or g:<group>')
end
local value = most
if most ~= '' and most ~= 'unlimited' then
  value = string.format('%.0f', parse_int('most', most, 1, 999999999999999))
end
redis.call('HDEL', backlog_key, field)
if value ~= '' then
  redis.call('HSET', backlog_key, field, value)
elseif field == 'max' then
  redis.call('HDEL', backlog_key, 'total', 'cursor', 'counted', 'pass_total', 'pass_left')
end
return 1
