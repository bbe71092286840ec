-- declared_limits: Read or replace the record of which limits the application's code last set for this queue.
--
-- Keys:
--   meta         queue settings (hash)
-- Args:
--   declaration  the new value, or empty to change nothing
-- Reply:
--   `declaration`: the stored value, or empty
--
-- The server does not interpret the value. Clients compare it with their own to find out which limits have changed in
-- the code, and leave the others as an operator has set them.
--@use read_key

if declaration ~= '' then
  read_key('HLEN', meta_key) -- type check
  -- HDEL first, so that HSET succeeds at maxmemory.
  redis.call('HDEL', meta_key, 'declared')
  redis.call('HSET', meta_key, 'declared', declaration)
end
return read_key('HGET', meta_key, 'declared') or ''
