-- Return when the longest-waiting job of a ready set became ready, and the lowest id. Corrupt keys count as empty.
--
-- That time is the row's `ready_at`, or else the id's timestamp. Within a priority, ids are in mint order, so no job
-- after the first one without `ready_at` has waited longer. This examines at most `depth` jobs of the highest priority,
-- and 5 jobs of each of the `depth - 1` lowest.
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
