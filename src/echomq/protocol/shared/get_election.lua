-- get_election: Read the leader of an election, and the state.
--
-- Keys:
--   election  `leader`, its `rank`, the end of its term (`until`) and `state` (hash)
-- Reply:
--   `[leader, state, rank]`: `leader` is empty if the last term has ended; `rank` is -1 if nobody has led
--
-- Processes compete with `campaign` to be the only one that does something, such as running the scheduler of Celery
-- beat. This script reads the outcome without taking part. `state` is an opaque value that the leaders store for their
-- successors.
--@use now_ms
--@use read_key

local leader, held_until, state, rank = unpack(read_key('HMGET', election_key, 'leader', 'until', 'state', 'rank'))
local is_held = (tonumber(held_until) or 0) > now_ms()
return { is_held and leader or '', state or '', tonumber(rank) or -1 }
