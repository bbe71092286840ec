-- erase_usage: Delete what a lane has used from the statistics and, if the lane is idle, from the share.
--
-- Keys:
--   base   the queue's key prefix
-- Args:
--   group  lane name
-- Reply:
--   `count`: the number of periods that had the lane
--@use now_ms
--@use format_int

local minute, count = math.floor(now_ms() / 60000), 0
for age = -1, 62 do -- This covers the lifetime of the minutes, and that of the hours.
  -- There is a hash for each minute (`m<number>`) and each hour (`h<number>`) since the Unix epoch.
  for _, period in ipairs({ 'm' .. format_int(minute - age), 'h' .. format_int(math.floor(minute / 60) - age) }) do
    count = count + (redis.pcall('HDEL', base_key .. 'series:lanes:' .. period, group) == 1 and 1 or 0)
  end
end
if redis.pcall('ZREM', base_key .. 'share:idle', group) == 1 then
  redis.pcall('HDEL', base_key .. 'share', group)
end
return count
