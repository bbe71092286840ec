-- Return the bytes of a queue's history of completed jobs, and a function that frees about `excess` bytes when memory
-- is short. That drops the oldest batches and counts their jobs. Its first write is allowed at maxmemory.
--@use try_read
--@use parse_batch
--@use trim_history
local function history_records(base)
  local key = base .. 'history'
  local function read_batch(index)
    return parse_batch((try_read('LRANGE', key, index, index) or {})[1] or '')
  end
  -- Each entry has a running total of bytes, so the size is the difference between the two ends of the list.
  local _, first_total, first_end, first_jobs, first_bytes = read_batch(0)
  local _, last_total, last_end = read_batch(-1)
  local start = first_end and first_end - first_bytes
  return start and last_end and math.max(last_end - start, 0) or 0,
    function(excess)
      local before = redis.call('LLEN', key)
      trim_history(key, 0, start + excess)
      local _, next_total, _, next_jobs = read_batch(0)
      local jobs = (next_total and next_total - next_jobs or last_total) - (first_total - first_jobs)
      return math.max(jobs, before - redis.call('LLEN', key))
    end
end
