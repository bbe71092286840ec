-- campaign: Become or remain the leader of an election, and store the leader's state.
--
-- Keys:
--   election   `leader`, `rank`, `until`, `term` and `state` (hash)
-- Args:
--   candidate  unique name of the calling process
--   ttl_ms     length of the term, at most an hour; 0 ends the caller's term
--   rank       a higher rank than the leader's takes over before the term ends
--   [state]    replaces the state, if the caller was already the leader
-- Reply:
--   `["elected"]`: the caller has just become the leader
--   `["renewed"]`: nobody else has led since the caller's previous call
--   `["follower", leader]`: `leader` is empty if there is none
--
-- Processes use this when only one of them may do something, such as running the scheduler of Celery beat. Every
-- candidate calls it periodically. The leader's call renews its term, and another candidate wins once that term has
-- ended. `state` is an opaque value that outlasts a change of leader, so that the next leader can continue from it.
--@use parse_int
--@use now_ms
--@use format_int
--@use read_key

local ttl, own_rank, now = parse_int('ttl_ms', ttl_ms, 0, 3600000), parse_int('rank', rank, 0), now_ms()
local leader, leader_rank, held_until, term = unpack(read_key('HMGET', election_key, 'leader', 'rank', 'until', 'term'))
-- `term` is the length of the leader's term. An end that is further away than that means that the clock has gone back.
local latest = now + (tonumber(term) or math.huge)
if (tonumber(held_until) or 0) > latest then -- Shorten the term.
  redis.call('HSET', election_key, 'until', format_int(latest))
end
local is_leader, is_held = leader == candidate, (tonumber(held_until) or 0) > now
if not is_leader and (ttl == 0 or (is_held and own_rank <= (tonumber(leader_rank) or 0))) then
  return { 'follower', is_held and leader or '' }
end
redis.call(
  'HSET',
  election_key,
  'leader',
  candidate,
  'rank',
  format_int(own_rank),
  'until',
  format_int(now + ttl),
  'term',
  format_int(ttl)
)
if not is_leader then
  return { 'elected' }
elseif state then
  redis.call('HSET', election_key, 'state', state)
end
return ttl > 0 and { 'renewed' } or { 'follower', '' }
