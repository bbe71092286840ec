-- Put a job at the end of the line of an ordered gate. The caller has checked the type of the key.
--@use format_int
local function join_line(line_key, id)
  local last = tonumber(redis.call('ZRANGE', line_key, -1, -1, 'WITHSCORES')[2] or 0)
  redis.call('ZADD', line_key, format_int(last + 1), id)
end
