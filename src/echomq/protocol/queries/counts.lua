-- counts: Read set sizes and lifetime counters.
--
-- Keys:
--   base      the queue's key prefix
--   {set}     a sorted set to count (zset)
-- Args:
--   {metric}  `completed` or `failed`
-- Reply:
--   `[count, ...]`: the set sizes followed by the counters, in request order
--
-- This reads how many jobs are in each state, and how many have ever completed or failed, in one atomic call. A corrupt
-- counter is reported as 0.
--@use parse_counter
--@use read_key

local reply = {}
for pos = more_keys_at, #KEYS do
  reply[#reply + 1] = read_key('ZCARD', KEYS[pos])
end
for pos = more_args_at, #ARGV, more_args_width do
  local count = read_key('HGET', base_key .. 'metrics:' .. ARGV[pos], 'count')
  reply[#reply + 1] = count and parse_counter(count) or 0
end
return reply
