-- Return whether a job is in `schedule` because a gate blocks it. `score` is its score there, if it has one.
local function is_blocked_score(score)
  return tonumber(score or 0) == math.huge
end
