-- Return the error to store for a job that dies after an attempt has failed with `reason`.
--
-- If the job was undoing its durable steps, `job.ending` is the error that started that. `job.undo` is set if undos
-- remain, and `job.stage` is 'compensated' if any has run.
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
