-- Return why a job waits or has waited since its last claim, and the detail. `job` has the row's `attempts` and `wait`.
-- The latter is `<token> <reason> <detail>`: `2 sleep nap` means that attempt 2 ended to sleep in the step `nap`.
--
-- This is the only reader of `wait`. `token` selects an earlier attempt, or the last recorded wait if it is 'any'.
-- Without a record, it is a wait of the base protocol: 'retry' if `job` has `last_error`, and otherwise 'delay'.
local function read_wait(job, token)
  local stored_token, reason, detail = string.match(job.wait or '', '^(%d+) (%l+) ?(.*)$')
  if reason and (token == 'any' or stored_token == (token or job.attempts)) then
    return reason, detail
  end
  return job.last_error and 'retry' or 'delay', ''
end
