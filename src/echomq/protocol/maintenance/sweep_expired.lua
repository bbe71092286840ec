-- sweep_expired: Delete one batch of the keys that are listed in `expiries` instead of having a TTL.
--
-- Keys:
--   base          the queue's key prefix
-- Args:
--   limit         maximum keys, 1 to 1000
--   [checked_ms]  `now` from `check_clock`; the call does nothing if that is over 10 seconds ago
-- Reply:
--   `count`: keys deleted; call again if it equals the limit
--
-- A full server may evict any key that has a TTL. Keys that must not disappear early are therefore listed in the sorted
-- set `expiries` by their deletion time, and workers call this periodically to delete those that are due.
-- `checked_ms` guards against deleting keys early after a jump of the server's clock.
--@use parse_limit
--@use is_check_outdated
--@use delete_expired
--@use now_ms

local max_count, now = parse_limit('limit', limit, 100), now_ms()
if is_check_outdated(checked_ms, now) then
  return 0
end
return delete_expired(base_key, max_count, now)
