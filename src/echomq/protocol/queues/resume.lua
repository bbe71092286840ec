-- resume: Resume a paused queue.
--
-- Keys:
--   meta    queue settings (hash)
--   [base]  the queue's key prefix
-- Reply:
--   `1`: the queue is not paused
--
-- Idle workers block until a script wakes them or their wait times out. If `base` is given, this script wakes workers
-- for the jobs that can now be claimed, up to the queue's concurrency limit. Without `base`, it only clears the flag.
--@use parse_setting
--@use estimate_claimable
--@use push_wakeups
--@use read_key

if not base_key then
  redis.call('HDEL', meta_key, 'paused')
  return 1
end
local paused, concurrency = unpack(read_key('HMGET', meta_key, 'paused', 'concurrency'))
if not paused then
  return 1
end
local max_count = concurrency and parse_setting(concurrency)
local waiting = estimate_claimable(base_key, max_count and max_count >= 1 and max_count or nil)
redis.call('HDEL', meta_key, 'paused')
push_wakeups(base_key, 0, waiting)
return 1
