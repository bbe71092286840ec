-- find_known: Check which of up to 1000 jobs exist or are known to have completed.
--
-- Keys:
--   base  the queue's key prefix
-- Args:
--   {id}  job id
-- Reply:
--   `[status, ...]`: per job, 1 if an enqueue with the option `once` would be a duplicate, and otherwise 0
--
-- No script sees more than one shard of a queue. Before a producer repeats an enqueue whose first try may have gone to
-- another shard, the producer calls this on the other shards.
--@use find_completed

local ids = {}
if #ARGV - more_args_at + 1 > 1000 then
  return redis.error_reply('ERR find_known takes at most 1000 job ids')
end
for i = more_args_at, #ARGV do
  ids[#ids + 1] = ARGV[i]
end
local completed, replies = find_completed(base_key, ids), {}
for i, id in ipairs(ids) do
  replies[i] = (completed[id] or redis.pcall('HEXISTS', base_key .. 'job:' .. id, 'attempts') == 1) and 1 or 0
end
return replies
