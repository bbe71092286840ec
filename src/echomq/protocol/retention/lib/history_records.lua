-- Each kind of record has a function that returns its size in bytes, and a function that drops about so many of them.
-- That returns how many records it has dropped. Its first write is allowed at maxmemory.
--@use try_read
--@use parse_batch
--@use trim_history
local function history_records(base)
  local key = base .. 'history'
  local function read_batch(index)
    return parse_batch((try_read('LRANGE', key, index, index) or {})[1] or '')
  end
  local _, _, first_end, _, first_bytes = read_batch(0)
  local _, _, last_end = read_batch(-1)
  local start = first_end and first_end - first_bytes
  return start and last_end and math.max(last_end - start, 0) or 0, function(excess)
    local before = redis.call('LLEN', key)
    trim_history(key, 0, start + excess)
    return before - redis.call('LLEN', key)
  end
end
