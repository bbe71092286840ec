-- End a worker's hold on a job: remove the job from `active`, the sorted set of leases, and count the freed slot.
-- `lane` is the table from load_lane if the job has a `group`.
--
-- If the lease has expired, the job may already be back among the ready jobs. A slow worker may still acknowledge the
-- job until it is claimed again, so the job is removed from there instead.
--
-- Returns false, without writing, if the job is in neither place. The worker has then lost the job. The first write is
-- ZREM, which the server allows at maxmemory.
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
