-- Return the number of queued wake-ups. A script that may push some calls this before its first write.
--
-- The result is cached, since wake-ups are only pushed at the end of a script.
--@use read_key
local cached_wake_length

local function load_wake_length(base)
  cached_wake_length = cached_wake_length or read_key('LLEN', base .. 'wake')
  return cached_wake_length
end
