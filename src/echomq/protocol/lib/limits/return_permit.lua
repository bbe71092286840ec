-- Refund a rate limit (see load_throttle) for a job that was claimed `held_ms` ago but has not started. The caller
-- saves the throttle.
--
-- What the bucket has gained since then is not returned: without the claim, it might have been full and gained nothing.
local function return_permit(throttle, held_ms)
  if throttle and throttle.rate then
    throttle.add_debt(-math.max(throttle.period - held_ms * throttle.count, 0))
  end
end
