-- Mark a job dead because one of its keys is corrupt, so that it does not block a batch.
--
-- This does not count as a failure or notify a flow parent, so the job can be reprocessed after a repair.
local function mark_corrupt(job_key, corruption, now)
  redis.call('HSET', job_key, 'last_error', corruption, 'state', 'dead', 'died_at', now)
end
