-- Set a hash field, delete it if `value` is empty, or leave it if `value` is `keep`. HDEL first works at maxmemory.
local function store_limit(key, field, value)
  if value ~= 'keep' then
    redis.call('HDEL', key, field)
  end
  if value ~= 'keep' and value ~= '' then
    redis.call('HSET', key, field, value)
  end
end
