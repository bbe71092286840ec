-- Remove a waiting job from `schedule`, whose type the caller has checked, and from its ready set.
--
-- Other clients put jobs that have a lane into the flat set too. The first write is allowed at maxmemory. Requires
-- flush_lanes.
local function unlist_job(base, id, group)
  redis.call('ZREM', base .. 'schedule', id)
  redis.pcall('ZREM', base .. 'pending', id)
  if not group then
    return
  end
  --@use try_load_lane
  --@use remove_from_lane
  local lane = try_load_lane(base, group)
  if lane then
    remove_from_lane(lane, id)
  else -- The lane is corrupt. If this empties it, a later claim takes it off the ring.
    redis.pcall('ZREM', base .. 'g:' .. group .. ':pending', id)
  end
end
