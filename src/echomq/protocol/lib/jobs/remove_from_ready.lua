-- Remove a job from its lane, or from the flat set if `group` is nil. Returns whether it was there.
--@use remove_from_lane
local function remove_from_ready(base, id, group, lane)
  if group then
    return remove_from_lane(lane, id)
  end
  return redis.call('ZREM', base .. 'pending', id) == 1
end
