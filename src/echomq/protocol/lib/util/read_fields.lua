-- Read fields of a hash into a table by name. A missing field is false.
--
-- If the key is not a hash, the table is empty and an error message follows it. Any other error is raised.
local function read_fields(key, ...)
  local values = redis.pcall('HMGET', key, ...)
  if values.err then
    if string.sub(values.err, 1, 9) ~= 'WRONGTYPE' then
      error(values)
    end
    return {}, 'WRONGTYPE the key ' .. key .. ' holds a value of another type'
  end
  local names, fields = { ... }, {}
  for i = 1, #names do
    fields[names[i]] = values[i]
  end
  return fields
end
