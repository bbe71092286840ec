-- record_series: Merge up to 202 records into the series of a queue.
--
-- Keys:
--   minute    the records of the minute by task name (hash)
--   hour      the records of the hour by task name (hash)
-- Args:
--   {task}    task name, or `*` for the sum of all tasks
--   {record}  `<column> <value>` pairs, separated by spaces
-- Reply:
--   `count`: records merged
--
-- Columns 0 and 1 keep the larger value, and the others are added up. A period that has 200 task names counts further
-- ones as `(other)`. Both keys expire 25 hours after their last write.

local call, gmatch, tonumber = redis.call, string.gmatch, tonumber
local count = (#ARGV - more_args_at + 1) / 2
if count > 202 then
  return redis.error_reply('ERR record_series takes at most 202 records')
end

local function merge(first, second)
  local values, columns = {}, {}
  for column, value in gmatch(first .. ' ' .. second, '(%d+) (%d+)') do
    column, value = tonumber(column), tonumber(value)
    local previous = values[column]
    if previous then
      values[column] = column < 2 and math.max(previous, value) or previous + value
    elseif column < 100 then
      values[column], columns[#columns + 1] = value, column
    end
  end
  table.sort(columns)
  for i = 1, #columns do
    columns[i] = string.format('%d %d', columns[i], math.min(values[columns[i]], 999999999999999))
  end
  return table.concat(columns, ' ')
end

local function add_records(key, size)
  local names = size - call('HEXISTS', key, '*')
  for i = more_args_at, #ARGV, 2 do
    local task = ARGV[i]
    local stored = call('HGET', key, task)
    if not stored and task ~= '*' then
      if names < 200 then
        names = names + 1
      else
        task, stored = '(other)', call('HGET', key, '(other)')
      end
    end
    call('HSET', key, task, merge(ARGV[i + 1], stored or ''))
  end
  call('PEXPIRE', key, '90000000')
end

local minute_size, hour_size = call('HLEN', minute_key), call('HLEN', hour_key)
add_records(minute_key, minute_size)
add_records(hour_key, hour_size)
return count
