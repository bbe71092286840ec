-- Return the number of attempts that `get_result` and `watch_many` report for a dead or cancelled job.
--
-- Both arguments are fields of the job's hash, as strings. `attempts` rises whenever a worker claims the job.
-- `unstarted_claims` counts the claims that a worker gave back before the task started, which users do not see as
-- attempts. If either value is invalid, `attempts` is returned unchanged.
--@use parse_counter
local function count_attempts(attempts, unstarted_claims)
  local claims, unstarted = parse_counter(attempts), parse_counter(unstarted_claims or '0')
  if claims and unstarted and unstarted > 0 and unstarted <= claims then
    return string.format('%.0f', claims - unstarted)
  end
  return attempts
end
