-- update_progress: Store a job's progress and publish a `progress` event.
--
-- Keys:
--   job       job row (hash)
-- Args:
--   progress  at most 8192 bytes, which leaves room to encrypt the 4096 that clients allow
--   id        job id
--   base      the queue's key prefix
--   [token]   fencing token; empty skips the check
-- Reply:
--   `1`: updated
--   `-1`: the job does not exist
--   `EMQSTALE`: the caller does not hold the job
--   `WRONGTYPE`: the row is not a hash
--
-- A running job reports its progress with the fencing token from its claim, so that a worker that has lost the job
-- cannot overwrite the value. The event goes to the queue's pub/sub channel `events`. A failed publish is ignored,
-- because the progress is already stored.
--@use check_optional_token
--@use publish_progress

if #progress > 8192 then
  return redis.error_reply('ERR the progress has ' .. #progress .. ' bytes and the limit is 8192')
end
local rejection = check_optional_token(job_key, token)
if rejection then
  return rejection
end
redis.call('HSET', job_key, 'progress', progress)
publish_progress(base, id, progress)
return 1
