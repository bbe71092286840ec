-- sweep_expired: Delete one batch of the keys that are listed in `expiries` instead of having a TTL.
--
-- Keys:
--   base   the queue's key prefix
-- Args:
--   limit  maximum keys, 1 to 1000
-- Reply:
--   `count`: keys deleted; call again if it equals the limit
--
-- A full server may evict any key that has a TTL. Keys that must not disappear early are therefore listed in the sorted
-- set `expiries` by their deletion time, and workers call this periodically to delete those that are due.
--@use parse_limit
--@use delete_expired

return delete_expired(base_key, parse_limit('limit', limit, 100))
