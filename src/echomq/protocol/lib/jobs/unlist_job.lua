-- Remove a waiting job from `schedule` and from its ready set. A caller that has already written must have checked the
-- type of `schedule`.
--
-- Other clients put jobs that have a lane into the flat set too. The first write is allowed at maxmemory. Requires
-- flush_lanes.
--@use read_key
local function unlist_job(base, id, group)
  read_key('ZREM', base .. 'schedule', id) -- This writes. As a script's first write, it is also the type check.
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
