-- Add a batch to the history, then drop up to 1000 of the oldest batches that have expired or exceed a limit.
--
-- Entries hold running totals, so the size of the history is the difference between its two ends. Errors are ignored
-- because the jobs have already completed.
--@use format_int
--@use parse_batch
local function append_history(base, ids, records, max_jobs, max_bytes, max_age_ms)
  local pcall, index_key, ttl = redis.pcall, base .. 'history', format_int(max_age_ms)
  local newest = pcall('LRANGE', index_key, '-1', '-1')
  if newest.err then
    return
  end
  local last = newest[1] and parse_batch(newest[1]) or { number = 0, total_jobs = 0, total_bytes = 0 }
  local id_list = table.concat(ids, ' ')
  local bytes = #records + #id_list + 200 -- 200 approximates the server's overhead for the key and the entry
  local number, total_jobs, total_bytes = format_int(last.number + 1), last.total_jobs + #ids, last.total_bytes + bytes
  local entry = string.format('%s %s %s %d %d ', number, format_int(total_jobs), format_int(total_bytes), #ids, bytes)
    .. id_list .. ' '
  if type(pcall('RPUSH', index_key, entry)) ~= 'number' then
    return
  end
  pcall('PEXPIRE', index_key, ttl)
  pcall('SET', index_key .. ':' .. number, records, 'PX', ttl)
  for _ = 1, 1000 do
    local oldest = pcall('LRANGE', index_key, '0', '0')[1]
    if not oldest then
      return
    end
    local batch = parse_batch(oldest)
    if batch then
      local key = index_key .. ':' .. format_int(batch.number)
      if total_jobs - batch.total_jobs + batch.jobs <= max_jobs
        and total_bytes - batch.total_bytes + batch.bytes <= max_bytes
        and pcall('EXISTS', key) == 1 then
        return
      end
      pcall('DEL', key)
    end
    pcall('LPOP', index_key)
  end
end
