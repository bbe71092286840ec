-- Read a job's hash for a worker that wants to change the job, and check that the worker's fencing `token` belongs to
-- the latest claim. Further arguments name the fields to read besides `attempts` and `claim`. The lease is not checked.
--
-- Returns the fields as a table. Otherwise returns nil, a status and the usual error reply for that status. The status
-- is 'gone' (no such job), 'stale' (the token is not current) or 'broken' (the key is not a hash).
--@use read_row
--@use check_token
local function load_attempt(job_key, token, ...)
  local job, rejection = read_row(job_key, 'attempts', 'claim', ...)
  if not job then
    return nil, 'broken', rejection
  end
  local status = check_token(job.attempts, job.claim, token)
  if status then
    --@use stale_error
    return nil, status, status == 'gone' and redis.error_reply('EMQSTALE job gone') or stale_error()
  end
  return job
end
