-- mark_resent: Keep jobs that are about to be sent a second time from being created again after they complete.
--
-- Keys:
--   resent  exists while any id is marked (string)
-- Args:
--   {id}    up to 1000 job ids
-- Reply:
--   `count`: number of ids
--   `WRONGTYPE`: `resent` is not a string
--
-- A producer calls this before it repeats an enqueue that got no reply. The first request may still arrive, even after
-- the job has completed and its id is free again. For 10 minutes, enqueues therefore treat a marked id as a duplicate
-- if its job is known to have completed. See [Resending](jobs.md#resending).
--@use read_key
local count, ttl_ms = #ARGV - more_args_at + 1, '600000'
if count > 1000 then
  return redis.error_reply('ERR mark_resent takes at most 1000 job ids')
end
read_key('GET', resent_key) -- type check
for i = more_args_at, #ARGV do
  redis.call('SET', resent_key .. ':' .. ARGV[i], '1', 'PX', ttl_ms)
end
redis.call('SET', resent_key, '1', 'PX', ttl_ms)
return count
