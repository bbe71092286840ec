-- Make a new job the holder of a unique key. The caller has checked the types of the key and of the `unique` index.
--
-- `check_at` is the earliest time at which the job can have finished, when `sweep_unique` first looks at the key.
--@use format_int
local function acquire_key(base, did, rule, period, id, now, check_at)
  local key = base .. 'de:' .. did
  redis.call('SET', key, id)
  if period > 0 then
    redis.call('SET', key .. ':period', id .. ' ' .. format_int(now + period)) -- With a TTL, it could be evicted.
  else
    redis.call('DEL', key .. ':period')
  end
  redis.call('ZADD', base .. 'unique', format_int(math.max(check_at, now + period)), did)
  redis.call('HSET', base .. 'job:' .. id, 'unique', did, 'unique_rule', rule)
end
