-- Return the score of a lane's jobs in `gate_lanes`: 52 bits of a hash, so that ZCOUNT finds those of one lane.
--@use format_int
local function lane_score(group)
  local hash = redis.sha1hex(group)
  return format_int(tonumber(string.sub(hash, 1, 7), 16) * 2 ^ 24 + tonumber(string.sub(hash, 8, 13), 16))
end
