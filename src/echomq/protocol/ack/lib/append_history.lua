-- Add a batch of jobs to the queue's bounded history of completed jobs, for `complete_recorded`. `records`, the details
-- of the jobs, goes into the key `history:<number>`. The list `history` gets one entry for the batch. Errors are
-- ignored because the jobs have already completed.
--
-- The entry `7 120 9000 2 450 <id> <id> ` is batch 7, which brought the running totals to 120 jobs and 9000 bytes, and
-- itself has 2 jobs and 450 bytes. The size of the history is thus the difference between the totals at its two ends.
--
-- To save work, the history is only trimmed when a total passes a multiple of its *step*, which is 1/64 of its limit.
-- That trim makes room for a whole step. A step has at most 250 jobs, so that it adds fewer batches than one trim can
-- drop.
--@use format_int
--@use parse_batch
local function append_history(base, ids, records, max_jobs, max_bytes, max_age_ms)
  local pcall, index_key, ttl = redis.pcall, base .. 'history', format_int(max_age_ms)
  local newest = pcall('LRANGE', index_key, '-1', '-1')
  if newest.err then
    return
  end
  local last_number, last_jobs, last_bytes = parse_batch(newest[1] or '')
  local id_list = table.concat(ids, ' ')
  local bytes = #records + #id_list + 200 -- 200 approximates the server's overhead for the key and the entry
  local number = format_int((last_number or 0) + 1)
  local total_jobs, total_bytes = (last_jobs or 0) + #ids, (last_bytes or 0) + bytes
  local entry = string.format('%s %s %s %d %d ', number, format_int(total_jobs), format_int(total_bytes), #ids, bytes)
    .. id_list
    .. ' '
  local pushed = pcall('RPUSH', index_key, entry)
  if type(pushed) ~= 'number' then
    return
  end
  pcall('PEXPIRE', index_key, ttl)
  pcall('SET', index_key .. ':' .. number, records, 'PX', ttl)

  local job_step, byte_step = math.min(math.ceil(max_jobs / 64), 250), math.ceil(max_bytes / 64)
  -- The spare amounts are what can still be added until each total reaches the next multiple of its step.
  local spare_jobs, spare_bytes = -total_jobs % job_step, -total_bytes % byte_step
  if not last_number or spare_jobs + #ids >= job_step or spare_bytes + bytes >= byte_step then
    --@use trim_history
    trim_history(index_key, total_jobs + spare_jobs - max_jobs, total_bytes + spare_bytes - max_bytes)
  end
end
