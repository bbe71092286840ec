-- Each claim takes a *permit* from the token bucket of a rate limit. Give the permit back for a job that was claimed
-- `held_ms` ago but has not started. `throttle` comes from load_throttle or is nil, and the caller saves it.
--
-- One permit is `period` units, and the bucket regains `count` units per ms. What the bucket has regained since the
-- claim is not returned: without the claim, the bucket might have been full and gained nothing.
local function return_permit(throttle, held_ms)
  if throttle and throttle.rate then
    throttle.add_debt(-math.max(throttle.period - held_ms * throttle.count, 0))
  end
end
