-- expire_move: Let the receipt of a finished move expire in an hour.
--
-- Keys:
--   base  the target's key prefix
-- Args:
--   id    the copy's id
-- Reply:
--   `1`: done
--   `0`: there is no receipt
--@use now_ms
--@use delete_at
--@use delete_expired

local receipt_key = base_key .. 'moved_in:' .. id
if not redis.call('GET', receipt_key) then
  return 0
end
delete_expired(base_key, 10) -- The queue may have no workers.
delete_at(receipt_key, now_ms() + 3600000)
return 1
