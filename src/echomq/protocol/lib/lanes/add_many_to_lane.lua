-- Add ids to a lane, in chunks because unpack is limited to about 8000 values. Call flush_lanes afterwards.
--
-- `priorities` maps ids to their priority. Other ids have priority 0.
local function add_many_to_lane(lane, ids, priorities)
  for first = 1, #ids, 500 do
    local scored = {}
    for i = first, math.min(first + 499, #ids) do
      local priority = priorities and priorities[ids[i]]
      scored[#scored + 1], scored[#scored + 2] = priority and 0 - priority or '0', ids[i]
    end
    lane.depth = lane.depth + redis.call('ZADD', lane.key, unpack(scored))
  end
end
