-- each_row(name, base, first, fields, tell): what a call tells of each job that it names, from the argument `first` on.
--
-- `tell` gets the values of the row's fields, the first of which each job has, and returns what is told and how many bytes
-- it has read. 'gone': there is no such job; 'broken': its row is no hash. The answers end behind 4 MiB that were read, and
-- there is one at least: who gets fewer than were asked for asks again for the rest.
--@use is_broken
local function each_row(name, base, first, fields, tell)
  local answers, weight = {}, 0
  local asked = #ARGV - first + 1
  if asked > 1000 then
    return redis.error_reply('ERR ' .. name .. ' takes at most 1000 jobs')
  end
  for place = 1, asked do
    local row = redis.pcall('HMGET', base .. 'job:' .. ARGV[first + place - 1], unpack(fields))
    if row.err and is_broken(row) then
      answers[place] = 'broken'
    elseif not row[1] then
      answers[place] = 'gone'
    else
      local bytes
      answers[place], bytes = tell(row)
      weight = weight + bytes
      if weight > 4194304 then
        break
      end
    end
  end
  return answers
end
