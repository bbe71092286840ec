-- Let the debounced job `successor` replace the earlier job `id` that had the same unique key. `promote` and
-- `promote_now` call this when the successor is about to become ready.
--
-- The earlier job is deleted if it is still waiting, so that its older arguments cannot run after the newer ones. The
-- successor's record that it waits for the earlier job is cleared. Call flush_lanes afterwards, which saves the changes
-- to lanes and wakes idle workers.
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
