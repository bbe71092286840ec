-- Whether an id has been sent twice (see `mark_resent`), and the job of the other request has completed.
--@use find_receipt
local function is_late_copy(base, id)
  return redis.call('EXISTS', base .. 'resent:' .. id) == 1
    and (redis.call('EXISTS', base .. 'job:' .. id .. ':result') == 1 or find_receipt(base, id)[1] == 'completed')
end
