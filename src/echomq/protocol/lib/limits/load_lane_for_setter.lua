-- Like load_lane, for a script that sets the lane's limits. A malformed limit counts as no limit here, or it could
-- never be overwritten. This may write, so it has to be the script's last check. Requires flush_lanes.
--@use load_lane_limits
--@use parse_setting
--@use load_lane
local function load_lane_for_setter(base, group)
  local batch, may_have_settings, is_setter = { groups = { group } }, true, true
  if read_lane_batch(base, batch, may_have_settings) then
    batch.limits = load_lane_limits(base, nil, is_setter)
  end
  if parse_setting(batch.own_limits[1] or '0') then
    return load_lane(base, group, batch)
  end
  batch.own_limits[1] = false
  local lane = load_lane(base, group, batch)
  -- Without its former limit, nothing tells whether the lane is on the ring. Take it off, and let flush_lanes decide.
  redis.call('LREM', base .. 'ring', 0, group)
  lane.on_ring, lane.was_claimable = false, 0
  return lane
end
