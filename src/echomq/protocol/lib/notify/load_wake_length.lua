-- Return the number of queued wake-ups, or nil and an error message if the key has the wrong type.
--
-- The result is cached, since wake-ups are only pushed at the end of a script.
--@use try_read
local cached_wake_length, cached_wake_err

local function load_wake_length(base)
  if not cached_wake_length and not cached_wake_err then
    cached_wake_length, cached_wake_err = try_read('LLEN', base .. 'wake')
  end
  return cached_wake_length, cached_wake_err
end
