-- Whether a job has left a stored result or a receipt.
--@use find_receipt
local function has_completed(base, id)
  return redis.call('EXISTS', base .. 'job:' .. id .. ':result') == 1 or find_receipt(base, id)[1] == 'completed'
end
