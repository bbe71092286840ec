-- Return why a job is waiting, or has waited since its last claim, as a reason and a detail. `job` has the job's fields
-- `attempts` and `wait`, and may have `last_error`. This is the only function that parses `wait`.
--
-- `wait` is `<attempt> <reason> <detail>`. For example, `2 sleep nap` means that attempt 2 ended to sleep in the step
-- `nap`. The record only applies while its number equals `attempts`, so the next claim ends it. To read an older
-- record, pass its number as `token`, or 'any' for whichever record is stored.
--
-- The two ordinary waits usually store no record. Without a record that applies, the reason is therefore 'retry' if
-- `job` has `last_error`, and otherwise 'delay'.
local function read_wait(job, token)
  local stored_token, reason, detail = string.match(job.wait or '', '^(%d+) (%l+) ?(.*)$')
  if reason and (token == 'any' or stored_token == (token or job.attempts)) then
    return reason, detail
  end
  return job.last_error and 'retry' or 'delay', ''
end
