-- watch_many: Read the results of up to 1000 jobs, and register a listener on the unfinished ones.
--
-- Keys:
--   base      the queue's key prefix
-- Args:
--   listener  1 to 64 printable ASCII characters without spaces
--   {id}      job id
-- Reply:
--   `[entry, ...]`: per job, the reply of `get_result`, or `["broken"]` if the row or result is corrupt
--
-- A job keeps its 8 most recent listeners. The reply stops after 4 MiB of results and errors, with at least one entry;
-- request the rest again.
--@use is_wrong_type
--@use find_receipt
--@use count_attempts

local call, pcall = redis.call, redis.pcall
if #listener < 1 or #listener > 64 or string.find(listener, '[^!-~]') then
  return redis.error_reply('ERR the listener must be 1 to 64 printable characters without spaces')
end
local row_prefix, replies, total_bytes = base_key .. 'job:', {}, 0
local count = #ARGV - more_args_at + 1
if count > 1000 then
  return redis.error_reply('ERR watch_many takes at most 1000 jobs')
end

local function add_listener(watchers)
  local names = {}
  for name in string.gmatch(watchers, '[^ ]+') do
    if name == listener then
      return nil
    end
    names[#names + 1] = name
  end
  names[#names + 1] = listener
  return table.concat(names, ' ', math.max(#names - 7, 1))
end

local function watch(id)
  local row_key = row_prefix .. id
  local row = pcall('HMGET', row_key, 'attempts', 'state', 'last_error', 'watchers', 'unstarted_claims')
  if row.err and is_wrong_type(row) then
    return { 'broken' }
  end
  if row[1] and row[2] == 'dead' then
    return { 'dead', row[3] or '', count_attempts(row[1], row[5]) }
  end
  if row[1] then
    local watchers = add_listener(row[4] or '')
    if watchers then
      -- HDEL first: it is allowed at maxmemory, and so is every write after the first.
      call('HDEL', row_key, 'watchers')
      call('HSET', row_key, 'watchers', watchers)
    end
    return { 'waiting', row[2] or '', row[1] }
  end
  local stored = pcall('HMGET', row_key .. ':result', 'result', 'attempts', 'completed_at')
  if stored.err and is_wrong_type(stored) then
    return { 'broken' }
  end
  if stored[1] then
    return { 'completed', stored[1], stored[2] or '', stored[3] or '' }
  end
  return find_receipt(base_key, id)
end

for i = 1, count do
  local reply = watch(ARGV[more_args_at + i - 1])
  replies[i] = reply
  if reply[3] and reply[1] ~= 'waiting' then
    total_bytes = total_bytes + #reply[2]
    if total_bytes > 4194304 then
      break
    end
  end
end
return replies
