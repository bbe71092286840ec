-- Store one argument of a script that sets limits: set the hash field, delete it if `value` is empty, or leave it if
-- `value` is `keep`. At maxmemory, the server rejects a script whose first write can add data, but allows every later
-- write. That is why HDEL also precedes HSET.
local function store_limit(key, field, value)
  if value ~= 'keep' then
    redis.call('HDEL', key, field)
  end
  if value ~= 'keep' and value ~= '' then
    redis.call('HSET', key, field, value)
  end
end
