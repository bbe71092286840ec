-- Drop the oldest records of completed jobs, when the history exceeds its limits or its memory budget.
--
-- The list `index_key` has one entry for each batch of jobs, oldest first, and the key `<index_key>:<number>` has the
-- records of that batch. Each entry carries running totals of all jobs and bytes ever recorded.
--
-- `min_jobs` and `min_bytes` say how much of those totals has to be gone. For example, if 1200 jobs were recorded and
-- 1000 may be kept, `min_jobs` is 200. Malformed and expired batches at the front are dropped too. One call drops at
-- most 1000 batches, 50 at a time.
--@use format_int
--@use parse_batch
local function trim_history(index_key, min_jobs, min_bytes)
  local pcall = redis.pcall
  for _ = 1, 20 do
    local entries, keys, dropped = pcall('LRANGE', index_key, '0', '49'), {}, 0
    for i = 1, #entries do
      local number, total_jobs, total_bytes, jobs, bytes = parse_batch(entries[i])
      local key = number and index_key .. ':' .. number
      -- Stop at the first batch to keep. Its totals minus its own size are what was recorded before it.
      if key and total_jobs - jobs >= min_jobs and total_bytes - bytes >= min_bytes and pcall('EXISTS', key) == 1 then
        break
      end
      keys[#keys + 1], dropped = key, i
    end
    if #keys > 0 then
      pcall('DEL', unpack(keys))
    end
    if dropped > 0 then
      pcall('LTRIM', index_key, format_int(dropped), '-1')
    end
    if dropped < 50 then
      return
    end
  end
end
