-- Count one new job against the limits on how many may wait in its queue and lane, or return the `full` reply if there
-- is no room. This writes, so call it after all validation.
--@use load_backlog
local function check_backlog(base, group)
  local backlog = load_backlog(base, 1)
  local rejection = admit_job(backlog, group)
  save_backlog(backlog)
  return rejection
end
