-- Return whether a job is known to have completed. Completing a job deletes its hash, so the evidence is either a
-- stored result, or the short-lived *receipt* that a job without a stored result leaves instead.
--@use find_receipt
local function has_completed(base, id)
  return redis.call('EXISTS', base .. 'job:' .. id .. ':result') == 1 or find_receipt(base, id)[1] == 'completed'
end
