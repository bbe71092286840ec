-- A job that a schedule creates is held back until a worker has run its enqueue hooks. Return when it becomes due
-- anyway, in case that worker dies.
--@use format_int
local function hold_until(now)
  return format_int(now + 30000)
end
