-- Return since when the longest-waiting job in a sorted set of ready jobs has been ready, and the lowest id in the set.
-- The monitoring scripts `waiting` and `overview` use this. Corrupt keys count as empty.
--
-- A job that became ready later, for example after a delay, has that time in its field `ready_at`. Any other job has
-- been ready since the creation time in its id. Jobs of one priority are sorted by id, and therefore by creation time.
-- The search of a priority can stop at the first job without `ready_at`, because no later job can have waited longer.
--
-- To bound the work, this examines at most `depth` jobs of the highest priority, and 5 jobs of each of the `depth - 1`
-- lowest priorities.
--@use try_read
--@use parse_counter
--@use minted_at
--@use priority_heads
local function ready_since(base, set_key, depth)
  local heads, scores, oldest = priority_heads(set_key, depth - 1)
  local since
  for level = 1, #heads do
    local id, max_count, ids = heads[level], level == 1 and depth or 5, nil
    for i = 1, max_count do
      if i > 1 then
        ids = ids or redis.call('ZRANGE', set_key, scores[level], scores[level], 'BYSCORE', 'LIMIT', 0, max_count)
        id = ids[i]
      end
      if not id then
        break
      end
      local text = try_read('HGET', base .. 'job:' .. id, 'ready_at')
      local ready_at = text and parse_counter(text)
      local time = ready_at or minted_at(id)
      if time > 0 then
        since = math.min(since or time, time)
        if not ready_at then
          break
        end
      end
    end
  end
  return since, oldest
end
