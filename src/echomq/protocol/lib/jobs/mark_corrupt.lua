-- Mark a job dead because one of its keys is corrupt, so that it does not block a batch.
--
-- This does not count as a failure, but a flow parent is notified, or it would wait forever.
--@use child_lost
local function mark_corrupt(job_key, corruption, now)
  local base, id = string.match(job_key, '^(.-}:)job:(.*)$')
  child_lost(base, job_key, id, 'corrupt data')
  redis.call('HSET', job_key, 'last_error', corruption, 'state', 'dead', 'died_at', now)
end
