-- Parse an entry of the `history` list. Returns nil if it is malformed.
--
-- Otherwise it returns five strings of digits: the batch's number, the running totals of jobs and bytes, and its own
-- jobs and bytes. The last value is the position of the ids.
local function parse_batch(entry)
  local number, total_jobs, total_bytes, jobs, bytes, ids_at = string.match(entry, '^(%d+) (%d+) (%d+) (%d+) (%d+)() ')
  if number and math.max(#number, #total_jobs, #total_bytes, #jobs, #bytes) <= 15 then
    return number, total_jobs, total_bytes, jobs, bytes, ids_at
  end
  return nil
end
