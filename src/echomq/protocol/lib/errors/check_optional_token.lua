-- Return the reply for a corrupt or missing job, or for a stale token if one is given. Returns nil to proceed.
--@use load_attempt
local function check_optional_token(job_key, token)
  local _, status, rejection = load_attempt(job_key, token)
  if status == 'stale' and (token or '') == '' then
    return nil
  end
  return status == 'gone' and -1 or rejection
end
