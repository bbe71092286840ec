-- Return whether deleting old data is suspended. After the server's clock has jumped, data can look older than it is.
-- When `check_clock` detects a jump, it therefore sets `until` in the hash `clock`, which suspends deletions for an
-- hour.
--@use read_key
local function is_purging_suspended(base, now)
  return now < (tonumber(read_key('HGET', base .. 'clock', 'until') or '') or 0)
end
