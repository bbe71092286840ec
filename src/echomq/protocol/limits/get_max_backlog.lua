-- get_max_backlog: Read the backlog limits of the queue and of up to 1000 lanes.
--
-- Keys:
--   backlog   backlog limits and count of the queue (hash)
--   gbacklog  backlog limit per lane (hash)
-- Args:
--   {group}   lane name
-- Reply:
--   `[max, lane_max, limit, ...]`: the stored values, or empty where there is none
--
-- A key of the wrong type has no limits, as for an enqueue.
--@use try_read
--@use read_fields

if #ARGV > 1000 then
  return redis.error_reply('ERR get_max_backlog takes at most 1000 lanes')
end
local queue = read_fields(backlog_key, 'max', 'lane_max')
local own = #ARGV > 0 and try_read('HMGET', gbacklog_key, unpack(ARGV, more_args_at)) or {}
local values = { queue.max or '', queue.lane_max or '' }
for i = 1, #ARGV do
  values[i + 2] = own[i] or ''
end
return values
