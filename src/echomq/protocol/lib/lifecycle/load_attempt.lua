-- Read `attempts` and further fields of a job for the worker that has `token`. The lease is not checked.
--
-- Returns the row, or else nil, a status ('gone', 'stale' or 'broken') and the usual error reply for that status.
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
