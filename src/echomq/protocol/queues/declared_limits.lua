-- declared_limits: Read or replace the record of which limits the application's code last set for this queue.
--
-- Keys:
--   meta         queue settings (hash)
-- Args:
--   declaration  the new value, or empty to change nothing
-- Reply:
--   `declaration`: the stored value, or empty
--
-- A queue's limits can be set both in the application's code and by an operator. The server does not interpret this
-- record. A client compares it with the limits in its own code, and only applies the limits that differ. An operator's
-- change therefore survives a restart, until that limit is changed in the code.
--@use read_key

if declaration ~= '' then
  read_key('HLEN', meta_key) -- type check
  -- HDEL first, so that HSET succeeds at maxmemory.
  redis.call('HDEL', meta_key, 'declared')
  redis.call('HSET', meta_key, 'declared', declaration)
end
return read_key('HGET', meta_key, 'declared') or ''
