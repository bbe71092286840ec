-- Return whether nothing may be deleted for its age, because check_clock has recorded a jump in the last hour.
--@use read_key
local function is_purging_suspended(base, now)
  return now < (tonumber(read_key('HGET', base .. 'clock', 'until') or '') or 0)
end
