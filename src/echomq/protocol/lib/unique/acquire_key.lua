-- Give a job the unique key `did` (deduplication id), so that later enqueues with that key are duplicates. The string
-- `de:<did>` names the job. With a `period` in ms, the key can stay held after the job has completed. `rule` says how
-- long the job itself holds the key: 'finished', 'started' or 'debounce'.
--
-- The sorted set `unique` says when `sweep_unique` should first check whether the key can be deleted. `check_at` is the
-- earliest time at which the job can have finished. The caller has checked the types of that set and of `de:<did>`.
--
-- With encryption, `did` can be two names joined by `+`. The job holds both, to block callers that only know one name.
--@use format_delay
--@use format_int
local function acquire_key(base, did, rule, period, id, now, check_at)
  for name in string.gmatch(did, '[^+]+') do
    local key = base .. 'de:' .. name
    redis.call('SET', key, id)
    if period > 0 then
      redis.call('SET', key .. ':period', id .. ' ' .. format_delay(period, now + period)) -- A TTL would allow eviction.
    else
      redis.call('DEL', key .. ':period')
    end
    redis.call('ZADD', base .. 'unique', format_int(math.max(check_at, now + period)), name)
  end
  redis.call('HSET', base .. 'job:' .. id, 'unique', did, 'unique_rule', rule)
end
