-- Parse an entry of the `history` list, which describes a batch of completed jobs. Returns nil if it is malformed.
--
-- `7 120 9000 2 450 <id> <id> ` is batch 7, which brought the running totals to 120 jobs and 9000 bytes, and itself has
-- 2 jobs and 450 bytes. This returns those five numbers as strings, and the position of the ids.
local function parse_batch(entry)
  local number, total_jobs, total_bytes, jobs, bytes, ids_at = string.match(entry, '^(%d+) (%d+) (%d+) (%d+) (%d+)() ')
  if number and math.max(#number, #total_jobs, #total_bytes, #jobs, #bytes) <= 15 then
    return number, total_jobs, total_bytes, jobs, bytes, ids_at
  end
  return nil
end
