-- sweep_tags: Remove one batch of jobs from the tag index that neither exist nor can be in the history.
--
-- Keys:
--   base        the queue's key prefix
-- Args:
--   recheck_ms  when to check a job again that still exists
--   limit       maximum jobs for each of the two steps, 1 to 1000
-- Reply:
--   `count`: jobs in the larger step; call again if it equals the limit
--
-- A job whose row is gone moves from `tags:due` to `tags:done`, scored by the newest batch of the history. Its entries
-- are removed once the history has dropped that batch. This only frees memory: a lookup skips stale entries.
--@use parse_int
--@use parse_limit
--@use now_ms
--@use format_int
--@use call_in_chunks
--@use try_read
--@use parse_batch

local call, now, max_count = redis.call, now_ms(), parse_limit('limit', limit, 100)
local next_check = format_int(now + parse_int('recheck_ms', recheck_ms, 1, 1e12))
local index_key, due_key, done_key = base_key .. 'tags', base_key .. 'tags:due', base_key .. 'tags:done'
call('ZCARD', index_key) -- type check
call('ZCARD', done_key) -- type check

local function batch_number(index)
  local entries = try_read('LRANGE', base_key .. 'history', index, index) or {}
  return (parse_batch(entries[1] or ''))
end

-- A record is the job's tags followed by its id.
local function id_if_gone(record)
  local id = string.match(record, '^.* (.*)$') or record
  return call('EXISTS', base_key .. 'job:' .. id) == 0 and id
end

local oldest, newest = batch_number(0) or '1', batch_number(-1) or '0'
local due = call('ZRANGE', due_key, '-inf', now, 'BYSCORE', 'LIMIT', 0, max_count)
-- ZREM first: it is allowed at maxmemory, and so is every write after the first.
call_in_chunks('ZREM', due_key, due)
for _, record in ipairs(due) do
  if id_if_gone(record) then
    call('ZADD', done_key, newest, record)
  else
    call('ZADD', due_key, next_check, record)
  end
end

local dropped = call('ZRANGE', done_key, '-inf', '(' .. oldest, 'BYSCORE', 'LIMIT', 0, max_count)
if #dropped == 0 then -- The numbers start again after the whole history has expired.
  dropped = call('ZRANGE', done_key, '(' .. newest, '+inf', 'BYSCORE', 'LIMIT', 0, max_count)
end
local entries = {}
for _, record in ipairs(dropped) do
  local id = id_if_gone(record) -- The id may have been enqueued again.
  for tag in string.gmatch(id and record or '', '([^ ]+) ') do
    entries[#entries + 1] = tag .. ' ' .. id
  end
end
call_in_chunks('ZREM', done_key, dropped)
call_in_chunks('ZREM', index_key, entries)
return math.max(#due, #dropped)
