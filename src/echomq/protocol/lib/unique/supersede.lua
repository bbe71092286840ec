-- Delete the waiting job `id`, so that its older arguments cannot run after those of the debounced job `successor`.
--
-- Requires flush_lanes.
--@use try_read
--@use load_lane
--@use remove_from_ready
--@use release_key_and_gates
--@use delete_job
--@use add_discard
--@use notify_watchers
local function supersede(base, id, successor)
  local job_key = base .. 'job:' .. id
  local row = try_read('HMGET', job_key, 'state', 'group', 'watchers')
  if not row or (row[1] ~= 'scheduled' and row[1] ~= 'pending') then
    return
  end
  redis.call('ZREM', base .. 'schedule', id)
  redis.pcall('ZREM', base .. 'pending', id)
  if row[2] then
    remove_from_ready(base, id, row[2], (load_lane(base, row[2])))
  end
  release_key_and_gates(base, id)
  delete_job(job_key)
  add_discard(base, id, 'superseded', successor)
  if row[3] then
    notify_watchers(base, row[3], 'removed', id)
  end
end
