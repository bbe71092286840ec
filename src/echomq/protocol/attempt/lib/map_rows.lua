-- Build one reply entry for each job id in ARGV, starting at index `first`.
--
-- `build` receives the row's `fields` and returns the entry and the number of bytes read. The first field must be one
-- that every job has. Missing jobs yield 'gone' and corrupt rows 'broken'. Stops after 4 MiB, with at least one entry.
--@use is_wrong_type
local function map_rows(name, base, first, fields, build)
  local replies, total_bytes = {}, 0
  local count = #ARGV - first + 1
  if count > 1000 then
    return redis.error_reply('ERR ' .. name .. ' takes at most 1000 jobs')
  end
  for i = 1, count do
    local row = redis.pcall('HMGET', base .. 'job:' .. ARGV[first + i - 1], unpack(fields))
    if row.err and is_wrong_type(row) then
      replies[i] = 'broken'
    elseif not row[1] then
      replies[i] = 'gone'
    else
      local bytes
      replies[i], bytes = build(row)
      total_bytes = total_bytes + bytes
      if total_bytes > 4194304 then
        break
      end
    end
  end
  return replies
end
