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
--@use load_attempt
--@use read_key

if (#ARGV - more_args_at + 1) / more_args_width > 1000 then
  return redis.error_reply('ERR mark_stopping takes at most 1000 jobs')
end
local rejected, accepted = {}, {}
for pos = more_args_at, #ARGV, more_args_width do
  local id, token = ARGV[pos], ARGV[pos + 1]
  local job_key = base .. 'job:' .. id
  local job = load_attempt(job_key, token)
  if job and read_key('ZSCORE', active_key, id) then
    accepted[#accepted + 1] = { key = job_key, attempts = job.attempts }
  else
    rejected[#rejected + 1] = id
  end
end
for i = 1, #accepted do
  -- HDEL first: it is allowed at maxmemory, and so is every write after the first.
  redis.call('HDEL', accepted[i].key, 'stopping')
  redis.call('HSET', accepted[i].key, 'stopping', accepted[i].attempts)
end
return rejected
