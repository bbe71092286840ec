-- index_results: Add stored results and receipts to the index of their task, so that they can be measured and dropped.
--
-- Keys:
--   base    the queue's key prefix
-- Args:
--   task    task name
--   ttl_ms  time until the last of them expires
--   bytes   their size
--   names   the ids of the results and the prefixes of the receipts, separated by spaces; at most 4096 bytes
-- Reply:
--   `bytes`: the size of all indexed results of the task
--
-- When memory is short, workers drop the oldest results, which needs an index of them. Completing a job does not update
-- that index, because that would add a command to every job. Workers report what they have stored in batches instead. A
-- *receipt* shows that a job without a result has completed, and jobs with the same id prefix share a receipt key.
--
-- Each call removes expired entries from the list `results:<task>`, appends `<expiry> <bytes> <names>`, and updates the
-- task's total in the hash `results`.
--@use parse_int
--@use format_int
--@use now_ms
--@use delete_at
--@use pop_results
--@use read_key

local list_key, now = base_key .. 'results:' .. task, now_ms()
local expires_at, size = now + parse_int('ttl_ms', ttl_ms, 0), parse_int('bytes', bytes, 1)
if #names > 4096 then
  return redis.error_reply('ERR the names have ' .. #names .. ' bytes and the limit is 4096')
end
-- The index keys have to outlast every result that they list, so never bring their deletion forward.
local function keep_until_expiry(name)
  return math.max(expires_at, tonumber(read_key('ZSCORE', base_key .. 'expiries', name) or 0))
end
local list_until, sizes_until = keep_until_expiry('results:' .. task), keep_until_expiry('results')

local total = size + pop_results(base_key, task, 100, function(at)
  return at <= now
end)
redis.call('RPUSH', list_key, format_int(list_until) .. ' ' .. format_int(size) .. ' ' .. names)
redis.call('HSET', base_key .. 'results', task, format_int(total))
delete_at(list_key, list_until)
delete_at(base_key .. 'results', sizes_until)
return total
