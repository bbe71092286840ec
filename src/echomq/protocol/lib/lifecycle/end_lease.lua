-- Remove a job from `active`, or from its ready set if its lease was already reaped.
--
-- Returns false without writing if the job is in neither; the caller is then stale. The first write is ZREM, which is
-- allowed at maxmemory.
--@use adjust_in_flight
--@use remove_from_ready
--@use changes
local function end_lease(active_key, base, id, group, lane)
  if redis.call('ZREM', active_key, id) == 0 then
    return remove_from_ready(base, id, group, lane)
  end
  changes.ended = changes.ended + 1
  if group then
    adjust_in_flight(lane, -1)
  end
  return true
end
