-- Add ids to a lane, in chunks because unpack is limited to about 8000 values. Requires flush_lanes.
local function add_many_to_lane(lane, ids)
  for first = 1, #ids, 500 do
    local scored = {}
    for i = first, math.min(first + 499, #ids) do
      scored[#scored + 1], scored[#scored + 2] = 0, ids[i]
    end
    lane.depth = lane.depth + redis.call('ZADD', lane.key, unpack(scored))
  end
end
