-- Return the score in `gates` of a gate that waits for nothing in particular, given the time of its last check.
local function idle_score(checked_at)
  return 4e15 + checked_at
end
