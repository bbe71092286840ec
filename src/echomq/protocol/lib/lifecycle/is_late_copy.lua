-- Return whether an enqueue would create a job again that has already completed. Completing a job deletes its hash, so
-- the usual check for a duplicate id does not catch this.
--
-- It can happen when a producer gets no reply and sends the enqueue again, and both requests arrive. The producer first
-- marks the id with `mark_resent`, so only marked ids need the check.
--@use has_completed
local function is_late_copy(base, id)
  return redis.call('EXISTS', base .. 'resent:' .. id) == 1 and has_completed(base, id)
end
