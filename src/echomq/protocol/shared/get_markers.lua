-- get_markers: Look up strings (markers) in a set that `add_markers` fills, and return when each was added.
--
-- Keys:
--   markers  markers by the time they were added (zset)
-- Args:
--   {marker}  1 to 1000 markers
-- Reply:
--   `["markers", now, [time, ...]]`: Unix ms on the server clock; `time` is a string, or nil for a missing marker
--
-- A marker is any string that all processes of an application can look up, such as the id of a revoked Celery task.
--@use now_ms
--@use read_key

if #ARGV < more_args_at or #ARGV - more_args_at >= 1000 then
  return redis.error_reply('ERR get_markers takes 1 to 1000 markers')
end
return { 'markers', now_ms(), read_key('ZMSCORE', markers_key, unpack(ARGV)) }
