-- Drop up to 1000 of the oldest batches of completed jobs from the history. `min_jobs` and `min_bytes` say how many of
-- all the jobs and bytes recorded so far have to be gone. Malformed and expired batches at the front are dropped too.
--@use format_int
--@use parse_batch
local function trim_history(index_key, min_jobs, min_bytes)
  local pcall = redis.pcall
  for _ = 1, 20 do
    local entries, keys, dropped = pcall('LRANGE', index_key, '0', '49'), {}, 0
    for i = 1, #entries do
      local number, total_jobs, total_bytes, jobs, bytes = parse_batch(entries[i])
      local key = number and index_key .. ':' .. number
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
