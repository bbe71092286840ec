-- Return the length of `wake`, the list on which idle workers block until a script pushes a wake-up for them. A script
-- that may push calls this before its first write, so that a key of the wrong type cannot fail it halfway.
--
-- The result is cached, since wake-ups are only pushed at the end of a script.
--@use read_key
local cached_wake_length

local function load_wake_length(base)
  cached_wake_length = cached_wake_length or read_key('LLEN', base .. 'wake')
  return cached_wake_length
end
