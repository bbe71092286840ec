-- Dead-letter a job because one of its keys is corrupt. Claims and the recovery of expired leases do this instead of
-- failing, so that one job cannot block the others. `corruption` is the message to store as the job's error.
local function mark_corrupt(job_key, corruption, now)
  --@use dead_letter
  local base, id = string.match(job_key, '^(.-}:)job:(.*)$')
  dead_letter(base, id, now, { last_error = corruption, cause = 'corrupt data' })
end
