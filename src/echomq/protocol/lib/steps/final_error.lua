-- Return the error to store for a job that is dead-lettered after an attempt has failed with `reason`.
--
-- Usually that is `reason` itself. But a job with durable steps may have failed earlier, and have run again only to
-- undo those steps. `job.ending` then has the original error, and the result is one of:
--
--   undo incomplete: <reason> ...   Undos remain (`job.undo`). The original error follows.
--   compensated: <original error>   An undo has run (`job.stage`), and the job was not cancelled.
--   <original error>                Any other case, or the error already has that prefix.
--@use is_undoing
local function final_error(job, reason)
  if not is_undoing(job) then
    return reason
  elseif job.undo then
    return 'undo incomplete: ' .. reason .. '\n\nOriginal error: ' .. job.ending
  end
  local cause = string.match(job.ending .. ':', '^(%l+):')
  local needs_prefix = job.stage == 'compensated' and not job.ending_cancelled and cause ~= 'compensated'
  return needs_prefix and 'compensated: ' .. job.ending or job.ending
end
