-- mark_started: Record that up to 1000 attempts have started, so that a lease expiry now counts against them.
--
-- Keys:
--   active   active jobs by lease deadline (zset)
-- Args:
--   base     the queue's key prefix
--   {id}     job id
--   {token}  fencing token from the claim
--   {limit}  an attempt limit for a row that has none, or empty
-- Reply:
--   `[id, ...]`: jobs that were not marked because they are stale, missing, not active or corrupt
--
-- A worker can claim jobs ahead of time, with the `prefetch` option of `take`. Such a job may wait inside the worker,
-- and loses no attempt if the worker dies meanwhile. The worker calls this script to end that exemption for jobs that
-- it starts. The script removes the row's field `prefetched`, and copies `attempts`, the current token, to `started`.
--
-- `reap` applies the worker's default limit to a row without `max_attempts`, although the job's task may allow fewer or
-- more attempts. `limit` sets that field. An existing limit is not changed.
--@use parse_int
--@use fence_attempts

for at = more_args_at + 2, #ARGV, more_args_width do
  if ARGV[at] ~= '' then
    parse_int('limit', ARGV[at], 1, 999999999999999)
  end
end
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
  local limit = ARGV[accepted[i].pos + 2]
  if limit ~= '' then
    redis.call('HSETNX', accepted[i].key, 'max_attempts', limit)
  end
end
return reply
