-- Return whether lanes can compete for a gate, which decides whether its quotas have a pace.
--
-- They cannot if the limit is per lane, or if the queue is sharded, where a job with a lane needs such a limit.
-- Otherwise they can if the queue uses lanes, even while this gate only has jobs without one.
--@use format_int
--@use parse_counter
--@use try_read
--@use read_key
local function can_lanes_compete(base, gate_name, now)
  local is_per_lane = string.find(gate_name, ':.*:')
  if is_per_lane or (parse_counter(read_key('HGET', base .. 'meta', 'shards') or '1') or 1) > 1 then
    return false
  end
  if redis.call('EXISTS', base .. 'lanes', base .. 'gate_lanes') > 0 then
    return true
  end
  -- Neither key has the job that is scheduled for the gate's next turn. Its reservation is the last to end.
  local next_id = read_key('ZRANGE', base .. 'gate:holders:' .. gate_name, -1, -1)[1]
  if next_id and try_read('HGET', base .. 'job:' .. next_id, 'group') then
    return true
  end
  local usage_keys, hour = {}, math.floor(now / 3600000)
  for age = 0, 24 do
    usage_keys[age + 1] = base .. 'series:lanes:h' .. format_int(hour - age)
  end
  return redis.call('EXISTS', unpack(usage_keys)) > 0
end
