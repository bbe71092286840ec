-- Check an optional fencing token. Returns the reply for a corrupt, missing or stale job, or nil to proceed.
--@use read_row
--@use stale_error
local function check_token(job_key, token)
  local row, row_err = read_row(job_key, 'attempts')
  if row_err then
    return row_err
  end
  if not row[1] then
    return -1
  end
  if token and token ~= '' and (token ~= row[1] or token == '0') then
    return stale_error()
  end
end
