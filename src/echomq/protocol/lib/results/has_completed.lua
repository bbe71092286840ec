-- Return whether a job is known to have completed: it has left a result, or the short receipt that stands in for one.
--@use find_receipt
local function has_completed(base, id)
  return redis.call('EXISTS', base .. 'job:' .. id .. ':result') == 1 or find_receipt(base, id)[1] == 'completed'
end
