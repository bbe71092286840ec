-- Remove a waiting job from `schedule`, whose type the caller has checked, and from its ready set.
--
-- Other clients put jobs that have a lane into the flat set too. The first write is allowed at maxmemory. Requires
-- flush_lanes.
--@use load_lane
--@use remove_from_lane
local function unlist_job(base, id, group)
  redis.call('ZREM', base .. 'schedule', id)
  redis.pcall('ZREM', base .. 'pending', id)
  if group then
    remove_from_lane(load_lane(base, group), id)
  end
end
