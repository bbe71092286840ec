-- Return the error of a job whose last attempt has ended with `reason`. `job` has `ending`, `undo` and `stage`.
local function final_error(job, reason)
  if not job.ending then
    return reason
  elseif job.undo then
    return 'undo incomplete: ' .. reason .. '\n\nOriginal error: ' .. job.ending
  end
  local cause = string.match(job.ending .. ':', '^(%l+):')
  local needs_prefix = job.stage == 'compensated' and cause ~= 'cancelled' and cause ~= 'compensated'
  return needs_prefix and 'compensated: ' .. job.ending or job.ending
end
