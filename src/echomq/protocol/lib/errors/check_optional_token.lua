-- Decide whether update_data, update_progress or add_log may write to a job. A worker passes the fencing token that its
-- claim returned, so that it cannot write once the job has been claimed again. Other callers may omit the token.
--
-- Returns nil to proceed. Otherwise returns the script's reply: -1 if the job does not exist, or an error if the job's
-- hash is corrupt or the given token is stale.
--@use load_attempt
local function check_optional_token(job_key, token)
  local _, status, rejection = load_attempt(job_key, token)
  if status == 'stale' and (token or '') == '' then
    return nil
  end
  return status == 'gone' and -1 or rejection
end
