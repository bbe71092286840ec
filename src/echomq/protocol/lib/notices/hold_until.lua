-- A schedule creates its jobs on the server, where the application's enqueue hooks cannot run. If there are such hooks,
-- each job is delayed until a worker has run them. Return the time at which the job becomes due anyway, in case that
-- worker dies.
--@use format_int
local function hold_until(now)
  return format_int(now + 30000)
end
