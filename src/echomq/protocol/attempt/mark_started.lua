-- mark_started: Record that up to 1000 attempts have started, so that a lease expiry now counts against them.
--
-- Keys:
--   active   active jobs by lease deadline (zset)
-- Args:
--   base     the queue's key prefix
--   {id}     job id
--   {token}  fencing token from the claim
--   {once}   1 if the job must not start twice, and otherwise empty
-- Reply:
--   `[id, ...]`: jobs that were not marked because they are stale, missing, not active or corrupt
--
-- A worker can claim jobs ahead of time, with the `prefetch` option of `take`. Such a job may wait inside the worker,
-- and loses no attempt if the worker dies meanwhile. The worker calls this script to end that exemption for jobs that
-- it starts. The script removes the row's field `prefetched`, and copies `attempts`, the current token, to `started`.
--
-- If a job must not start twice, but the producer did not know the task's options, the row has no attempt limit. `once`
-- then sets `max_attempts` to 1. An existing limit is not changed.
--@use fence_attempts

local accepted, reply = fence_attempts('mark_started', base, more_args_at, more_args_width, function(id)
  return redis.call('ZSCORE', active_key, id)
end)
if not accepted then
  return reply
end
for i = 1, #accepted do
  -- HDEL first: it is allowed at maxmemory, and so is every write after the first.
  redis.call('HDEL', accepted[i].key, 'prefetched')
  redis.call('HSET', accepted[i].key, 'started', accepted[i].attempts)
  if ARGV[accepted[i].pos + 2] == '1' then
    redis.call('HSETNX', accepted[i].key, 'max_attempts', 1)
  end
end
return reply
