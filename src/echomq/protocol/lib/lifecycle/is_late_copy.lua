-- Whether an id has been sent twice (see `mark_resent`), and the job of the other request has completed.
--@use has_completed
local function is_late_copy(base, id)
  return redis.call('EXISTS', base .. 'resent:' .. id) == 1 and has_completed(base, id)
end
