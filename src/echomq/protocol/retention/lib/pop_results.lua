-- Workers keep an index of stored results, so that they can drop the oldest when memory is short. The list
-- `results:<task>` has one entry for each batch of results, as `<expires_at> <bytes> <names>`, oldest first. The hash
-- `results` has each task's total bytes.
--
-- Remove up to `limit` entries from the head of a task's list, while `accept(expires_at, bytes, names)` returns true.
-- Malformed entries are removed without asking. Returns the task's remaining bytes. The first write is allowed at
-- maxmemory.
--
-- This does not delete the results themselves. `index_results` accepts the entries whose results have expired, and
-- result_records deletes the results inside `accept`.
--@use format_int
--@use read_key
local function pop_results(base, task, limit, accept)
  local list_key, sizes_key, count = base .. 'results:' .. task, base .. 'results', 0
  local size = tonumber(string.match(read_key('HGET', sizes_key, task) or '', '^%d+$') or 0)
  for i = 0, limit - 1 do
    local entry = read_key('LRANGE', list_key, i, i)[1]
    local expires_at, bytes, names = string.match(entry or '', '^(%d+) (%d+) (.*)$')
    if not entry then
      size = 0
    end
    if not entry or (names and not accept(tonumber(expires_at), tonumber(bytes), names)) then
      break
    end
    count, size = i + 1, math.max(size - (bytes or 0), 0)
  end
  redis.call('LTRIM', list_key, count, -1)
  if size > 0 then
    redis.call('HSET', sizes_key, task, format_int(size))
  else
    redis.call('HDEL', sizes_key, task)
  end
  return size
end
