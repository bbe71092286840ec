-- remove_schedule: delete a schedule (ours, docs/wire.md).
--
-- keys   record      record of the schedule (hash)
--        schedules   names of schedules by their next run (zset)
-- args   name
-- reply  ["removed"]   ["gone"]
--
-- The record goes whatever it holds. Jobs that were inserted stay.

local stood = redis.call('ZREM', schedules_key, name)
local was_there = redis.call('DEL', record_key)
return { stood + was_there > 0 and 'removed' or 'gone' }
