-- set_concurrency: Set or remove the queue's concurrency limit.
--
-- Keys:
--   meta  queue settings (hash)
--   base  the queue's key prefix
-- Args:
--   most  maximum active jobs, 1 to 999999999999999, or empty for no limit
-- Reply:
--   `1`: updated
--
-- The limit applies to the active jobs of all workers together. Jobs that are already active keep running. Unless the
-- queue is paused, idle workers are woken for the jobs that the new limit lets start. HDEL comes first so that this
-- works at maxmemory.
--@use parse_int
--@use estimate_claimable
--@use push_wakeups
--@use read_key

local concurrency
if most ~= '' then
  concurrency = parse_int('most', most, 1, 999999999999999)
end
local waiting = 0
if read_key('HEXISTS', meta_key, 'paused') == 0 then
  waiting = estimate_claimable(base_key, concurrency)
end
redis.call('HDEL', meta_key, 'concurrency')
if concurrency then
  redis.call('HSET', meta_key, 'concurrency', string.format('%.0f', concurrency))
end
push_wakeups(base_key, 0, waiting)
return 1
