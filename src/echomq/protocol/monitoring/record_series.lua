-- record_series: Add a worker's job statistics, up to 202 records, to the queue's totals for a minute and its hour.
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
-- Each worker counts its finished attempts in memory, and periodically adds them to these hashes, which feed the
-- charts.
--
-- `protocol/series.py` numbers the columns. For example, `2 40 3 1` means 40 completions and 1 failure. Columns 0 and 1
-- are the longest wait and run, so they keep the larger value, and the others are added up. A period that has 200 task
-- names counts further ones as `(other)`. Both keys expire 25 hours after their last write.
--@use read_key

local call, gmatch, tonumber = redis.call, string.gmatch, tonumber
local count = (#ARGV - more_args_at + 1) / 2
-- That is 200 task names, `*` and `(other)`.
if count > 202 then
  return redis.error_reply('ERR record_series takes at most 202 records')
end

-- Combine two records. Columns from 100 on are ignored, which bounds the size of a record.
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

local tasks = { '*', '(other)' }
for i = more_args_at, #ARGV, 2 do
  tasks[#tasks + 1] = ARGV[i]
end

-- Return the fields and values to write to one period's hash. `names` counts the task names in that hash.
local function plan_records(key)
  local stored, fields, names = {}, {}, nil
  for i, record in ipairs(read_key('HMGET', key, unpack(tasks))) do
    stored[tasks[i]] = record
  end
  local has_total = stored['*']
  for i = more_args_at, #ARGV, 2 do
    local task = ARGV[i]
    if not stored[task] and task ~= '*' then
      names = (names or call('HLEN', key) - (has_total and 1 or 0)) + 1
      task = names <= 200 and task or '(other)'
    end
    stored[task] = merge(ARGV[i + 1], stored[task] or '')
    fields[#fields + 1], fields[#fields + 2] = task, stored[task]
  end
  return fields
end

local function write(key, fields)
  if count > 0 then
    call('HSET', key, unpack(fields))
    call('PEXPIRE', key, '90000000')
  end
end

local minute_fields, hour_fields = plan_records(minute_key), plan_records(hour_key)
write(minute_key, minute_fields)
write(hour_key, hour_fields)
return count
