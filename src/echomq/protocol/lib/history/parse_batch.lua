-- Parse an entry of the list `history`, which indexes the records of completed jobs. Each entry describes one batch of
-- jobs that a worker acknowledged together. Returns nil if the entry is malformed.
--
-- `7 120 9000 2 450 <id> <id> ` is batch 7, which has 2 jobs and 450 bytes, and brought the running totals to 120 jobs
-- and 9000 bytes. This returns the five numbers as strings, in the stored order, and the position of the space before
-- the ids. A number may have at most 15 digits, so that Lua's arithmetic stays exact.
local function parse_batch(entry)
  local number, total_jobs, total_bytes, jobs, bytes, ids_at = string.match(entry, '^(%d+) (%d+) (%d+) (%d+) (%d+)() ')
  if number and math.max(#number, #total_jobs, #total_bytes, #jobs, #bytes) <= 15 then
    return number, total_jobs, total_bytes, jobs, bytes, ids_at
  end
  return nil
end
