-- The sorted set `gates` scores each gate by the time of its next check. Return the score of an idle gate, which has no
-- such time. The offset sorts these last, by their previous check, so that the sweep can still revisit them.
local function idle_score(checked_at)
  return 4e15 + checked_at
end
