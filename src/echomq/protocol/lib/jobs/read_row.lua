-- Read fields of a row. Returns nil and an error reply if the row is not a hash.
--@use is_wrong_type
--@use corrupt_row_error
local function read_row(job_key, ...)
  local row = redis.pcall('HMGET', job_key, ...)
  if row.err and is_wrong_type(row) then
    return nil, corrupt_row_error(string.match(job_key, '.*job:(.*)$'))
  end
  return row
end
