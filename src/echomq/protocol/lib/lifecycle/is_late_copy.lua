-- Return whether an enqueue would repeat a job that has already completed, and so has no row. That can happen when a
-- producer gets no reply, marks the id with `mark_resent` and sends it again, and both requests arrive.
--@use has_completed
local function is_late_copy(base, id)
  return redis.call('EXISTS', base .. 'resent:' .. id) == 1 and has_completed(base, id)
end
