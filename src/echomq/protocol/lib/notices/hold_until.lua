-- Return the due time of a job that is held from `now` on, for a worker to run its hooks.
--@use format_int
local function hold_until(now)
  return format_int(now + 30000)
end
