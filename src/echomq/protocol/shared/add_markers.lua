-- add_markers: Add markers to a set, or renew them, and drop the oldest ones.
--
-- Keys:
--   markers  markers by the time they were added (zset)
-- Args:
--   keep      maximum markers to keep
--   {marker}  1 to 1000 markers
-- Reply:
--   `count`: number of markers that are new
--
-- A *marker* is any string that all processes of an application can look up, such as the id of a revoked Celery task.
--@use parse_int
--@use now_ms
--@use trim_lowest
--@use read_key

local max_count, now, entries = parse_int('keep', keep, 1), now_ms(), {}
if #ARGV < more_args_at or #ARGV - more_args_at >= 1000 then
  return redis.error_reply('ERR add_markers takes 1 to 1000 markers')
end
for i = more_args_at, #ARGV do
  entries[#entries + 1] = now
  entries[#entries + 1] = ARGV[i]
end
read_key('ZCARD', markers_key) -- type check
local added = redis.call('ZADD', markers_key, unpack(entries))
trim_lowest(markers_key, max_count)
return added
