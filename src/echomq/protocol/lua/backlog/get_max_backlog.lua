-- get_max_backlog: Read the backlog limits of the queue and of up to 1000 lanes.
--
-- Keys:
--   backlog  backlog limits and count (hash)
-- Args:
--   {group}  lane name
-- Reply:
--   `[max, lane_max, limit, ...]`: the stored values, or empty where there is none
--   `WRONGTYPE`: the key is not a hash

if #ARGV > 1000 then
  return redis.error_reply('ERR get_max_backlog takes at most 1000 lanes')
end
local fields = { 'max', 'lane_max' }
for pos = more_args_at, #ARGV do
  fields[#fields + 1] = 'g:' .. ARGV[pos]
end
local values = redis.call('HMGET', backlog_key, unpack(fields))
for i = 1, #fields do
  values[i] = values[i] or ''
end
return values
