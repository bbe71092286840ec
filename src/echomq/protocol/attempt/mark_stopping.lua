-- mark_stopping: Record that the worker of up to 1000 attempts has been told to stop.
--
-- Keys:
--   active   active jobs by lease deadline (zset)
-- Args:
--   base     the queue's key prefix
--   {id}     job id
--   {token}  fencing token from the claim
-- Reply:
--   `[id, ...]`: jobs that were not marked because they are stale, missing, not active or corrupt
--
-- A worker that is told to stop waits for its running jobs, and its platform may kill it during that wait. The jobs are
-- not at fault, so `reap` does not count the expiry of a marked attempt, up to three times for each job. The script
-- copies `attempts`, the current token, to the row's field `stopping`.
--@use fence_attempts
--@use read_key

local accepted, reply = fence_attempts('mark_stopping', base, more_args_at, more_args_width, function(id)
  return read_key('ZSCORE', active_key, id)
end)
if not accepted then
  return reply
end
for i = 1, #accepted do
  -- HDEL first: it is allowed at maxmemory, and so is every write after the first.
  redis.call('HDEL', accepted[i].key, 'stopping')
  redis.call('HSET', accepted[i].key, 'stopping', accepted[i].attempts)
end
return reply
