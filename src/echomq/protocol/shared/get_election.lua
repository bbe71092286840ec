-- get_election: Read the leader of an election, and the state.
--
-- Keys:
--   election  see `campaign` (hash)
-- Reply:
--   `[leader, state]`: `leader` is empty if the last term has ended
--@use now_ms
--@use read_key

local leader, held_until, state = unpack(read_key('HMGET', election_key, 'leader', 'until', 'state'))
local is_held = (tonumber(held_until) or 0) > now_ms()
return { is_held and leader or '', state or '' }
