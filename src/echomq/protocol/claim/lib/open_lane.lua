-- These functions take the place of load_lane in a claim, which also needs the lanes' weights and a cursor for each.
--@use new_lane
--@use new_cursor
--@use track_lane
--@use load_wake_length
--@use claimable_count
--@use read_key

-- Return a batch (see read_lane_batch) of up to 1000 lanes. `previous` is the claim's last batch, if it has read one.
local function read_claim_batch(base, groups, lane_limits, previous)
  local batch = { groups = groups, limits = lane_limits }
  if previous then
    batch.has_settings = previous.has_settings
  else
    local found = redis.call('EXISTS', base .. 'glimit', base .. 'gweight', base .. 'paused', base .. 'fresh_next')
    batch.has_settings = found > 0
    load_wake_length(base)
  end
  read_lane_batch(base, batch, batch.has_settings)
  -- Other implementations do not register their lanes. A claim looks them up, so that flush_lanes adds those missing.
  batch.registered = read_key('ZMSCORE', base .. 'lanes', unpack(groups))
  if batch.has_settings then
    --@use load_weights
    batch.weights = load_weights(base, groups)
    batch.fresh_next = read_key('SMISMEMBER', base .. 'fresh_next', unpack(groups))
  end
  return batch
end

-- Return a cursor at the start of a lane of the batch. Call this at most once for each lane.
--
-- A claim updates the ring itself. It has to set the lane's `on_ring` if it leaves the lane there.
local function open_lane(base, batch, group)
  local lane, i = new_lane(base, group, batch), batch.index_of[group]
  lane.registered, lane.was_claimable = batch.registered[i] ~= false, claimable_count(lane)
  track_lane(lane)
  if batch.has_settings then
    return new_cursor(lane, batch.weights[i], batch.fresh_next[i] == 1)
  end
  return new_cursor(lane, 1, false)
end
