-- Dead-letter a job because one of its keys is corrupt, so that it does not block a batch.
local function mark_corrupt(job_key, corruption, now)
  --@use dead_letter
  local base, id = string.match(job_key, '^(.-}:)job:(.*)$')
  dead_letter(base, id, now, { last_error = corruption, cause = 'corrupt data' })
end
