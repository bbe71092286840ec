-- pause_schedule: let a schedule have no next run until it is resumed (ours, docs/wire.md).
--
-- keys   record      record of the schedule (hash)
--        schedules   names of schedules by their next run (zset)
-- args   name
-- reply  ["paused"]   ["gone"]

if redis.call('HLEN', record_key) == 0 then
  return { 'gone' }
end

-- ZREM as the first write lets the others pass on a full server.
redis.call('ZREM', schedules_key, name)
redis.call('ZADD', schedules_key, 'inf', name)
redis.call('HSET', record_key, 'paused', '1')
return { 'paused' }
