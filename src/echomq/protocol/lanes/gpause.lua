-- gpause: Pause a lane.
--
-- Keys:
--   paused  paused lanes (set)
--   ring    lanes that can start a job, in turn order (list)
-- Args:
--   group   lane name
-- Reply:
--   `1`: paused
--
-- Active jobs keep running. Takes time linear in the ring length. LREM comes first so that this works at maxmemory.
--@use try_read

redis.call('SISMEMBER', paused_key, group) -- type check
redis.call('LREM', ring_key, 0, group)
local throttled_key = string.sub(ring_key, 1, -5) .. 'throttled'
if try_read('ZSCORE', throttled_key, group) then
  redis.call('ZREM', throttled_key, group)
end
redis.call('SADD', paused_key, group)
return 1
