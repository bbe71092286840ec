-- Return a lane's score in `gate_lanes`, the sorted set of blocked jobs that have a lane. It is 52 bits of a hash of
-- the lane's name, so that one ZCOUNT gives the number of blocked jobs in that lane.
--@use format_int
local function lane_score(group)
  local hash = redis.sha1hex(group)
  return format_int(tonumber(string.sub(hash, 1, 7), 16) * 2 ^ 24 + tonumber(string.sub(hash, 8, 13), 16))
end
