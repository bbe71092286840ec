-- watch_many: how jobs ended; and of those that have not, a listener is told when they do (ours, docs/wire.md).
--
-- keys   base   the queue's base, itself no key
-- args   listener   1 to 64 printable characters without a blank, then
--        id; repeated, at most 1000 times
-- reply  for each of the first ids what get_result says, or ["broken"] the row, or the kept result, is no hash
--
-- The listener's name stands in the row's `watchers`, where the last 8 are kept. The reply ends behind 4 MiB of results
-- and errors, and covers one id at least.
--@use is_broken

local call, pcall = redis.call, redis.pcall
if #listener < 1 or #listener > 64 or string.find(listener, '[^!-~]') then
  return redis.error_reply('ERR the listener must be 1 to 64 printable characters without a blank')
end
local rows, answers, weight = base_key .. 'job:', {}, 0
local count = #ARGV - more_args_at + 1
if count > 1000 then
  return redis.error_reply('ERR watch_many takes at most 1000 jobs')
end

local function join(watchers)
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

local function told(row_key)
  local row = pcall('HMGET', row_key, 'attempts', 'state', 'last_error', 'watchers')
  if row.err and is_broken(row) then
    return { 'broken' }
  end
  if row[1] and row[2] == 'dead' then
    return { 'dead', row[3] or '', row[1] }
  end
  if row[1] then
    local watchers = join(row[4] or '')
    if watchers then
      -- HDEL comes first: it is allowed on a full server, and whatever follows a script's first write is as well.
      call('HDEL', row_key, 'watchers')
      call('HSET', row_key, 'watchers', watchers)
    end
    return { 'waiting', row[2] or '', row[1] }
  end
  local kept = pcall('HMGET', row_key .. ':result', 'result', 'attempts', 'completed_at')
  if kept.err and is_broken(kept) then
    return { 'broken' }
  end
  if kept[1] then
    return { 'completed', kept[1], kept[2] or '', kept[3] or '' }
  end
  return { 'gone' }
end

for place = 1, count do
  local answer = told(rows .. ARGV[more_args_at + place - 1])
  answers[place] = answer
  if answer[3] and answer[1] ~= 'waiting' then
    weight = weight + #answer[2]
    if weight > 4194304 then
      break
    end
  end
end
return answers
