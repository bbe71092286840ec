-- get_election: Read the leader of an election, and the state.
--
-- Keys:
--   election  see `campaign` (hash)
-- Reply:
--   `[leader, state]`: `leader` is empty if the last term has ended
--@use now_ms

local row = redis.call('HMGET', election_key, 'leader', 'until', 'state')
return { (tonumber(row[2]) or 0) > now_ms() and row[1] or '', row[3] or '' }
