-- Workers keep the records of finished jobs within a memory budget, with `measure_records` and `drop_records`. This
-- fragment covers the history of completed jobs. The list `history` has one entry for each batch of jobs, oldest first:
-- `<number> <running total of jobs> <running total of bytes> <jobs> <bytes> <ids>`.
--
-- Returns the bytes of the history, and a function that frees about `excess` bytes. That function drops the oldest
-- batches, and returns how many jobs they had. Its first write is allowed at maxmemory.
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
      -- Subtract the running totals before the new and the old first batch. A malformed batch is missing from the
      -- totals, so report at least the number of dropped batches.
      local jobs = (next_total and next_total - next_jobs or last_total) - (first_total - first_jobs)
      return math.max(jobs, before - redis.call('LLEN', key))
    end
end
