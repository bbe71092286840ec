-- Find the oldest job of each priority in a sorted set of ready jobs, so that monitoring can report the longest wait.
--
-- The score in that set is the negated priority, and equal scores sort by id. Ids begin with their creation time, so
-- the first id of each score is the oldest job of that priority.
--
-- Returns those ids and their scores as two lists, and the lowest of the ids. The highest priority comes first. Up to
-- `max_others` more follow, from the lowest priority upwards, because those jobs tend to wait longest. A corrupt key
-- counts as empty.
--@use try_read
--@use byte_less
local function priority_heads(set_key, max_others)
  local first = try_read('ZRANGE', set_key, 0, 0, 'WITHSCORES') or {}
  local ids, scores, oldest, bound = { first[1] }, { first[2] }, first[1], '+inf'
  for i = 2, oldest and max_others + 1 or 0 do
    local score = redis.call('ZRANGE', set_key, bound, '-inf', 'BYSCORE', 'LIMIT', 0, 1, 'REV', 'WITHSCORES')[2]
    if score == scores[1] then
      break
    end
    local id = redis.call('ZRANGE', set_key, score, score, 'BYSCORE', 'LIMIT', 0, 1)[1]
    ids[i], scores[i], bound = id, score, '(' .. score
    oldest = byte_less(id, oldest) and id or oldest
  end
  return ids, scores, oldest
end
