-- Delete the waiting job `id`, so that its older arguments cannot run after those of the debounced job `successor`.
--
-- The successor then no longer waits for it. Call flush_lanes afterwards.
--@use read_fields
--@use unlist_job
--@use discard_job
--@use set_wait
local function supersede(base, id, successor)
  set_wait(base .. 'job:' .. successor)
  local job = read_fields(base .. 'job:' .. id, 'state', 'group')
  if job.state == 'scheduled' or job.state == 'pending' then
    unlist_job(base, id, job.group)
    discard_job(base, id, { reason = 'superseded', detail = successor })
  end
end
