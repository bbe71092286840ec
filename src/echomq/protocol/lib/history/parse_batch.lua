-- Parse an entry of the `history` list: five numbers followed by job ids. Returns nil if it is malformed.
local function parse_batch(entry)
  local number, total_jobs, total_bytes, jobs, bytes, ids_at = string.match(entry, '^(%d+) (%d+) (%d+) (%d+) (%d+)() ')
  if not number or math.max(#number, #total_jobs, #total_bytes, #jobs, #bytes) > 15 then
    return nil
  end
  return {
    number = number + 0, total_jobs = total_jobs + 0, total_bytes = total_bytes + 0, jobs = jobs + 0, bytes = bytes + 0,
    ids_at = ids_at,
  }
end
