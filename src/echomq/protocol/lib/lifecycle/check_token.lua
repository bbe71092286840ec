-- Check that a worker's fencing token belongs to the latest claim of a job, so that a worker that has lost the job
-- cannot change it. `attempts` and `claim` are fields of the job's hash. Every claim increments `attempts`.
--
-- Returns nil if the token is current, 'gone' if the job does not exist, and otherwise 'stale'. The token '0' is always
-- stale, because it belongs to no claim.
--
-- A token is `<attempts>`, or `<attempts>:<claim id>` if the worker gave `take` a random claim id. The id is needed
-- because the number alone can repeat: after a failover has undone a claim, or when a job is created again under its
-- id.
local function check_token(attempts, claim, token)
  if not attempts then
    return 'gone'
  end
  local is_current = token == attempts or (claim and token == attempts .. ':' .. claim)
  if not is_current or token == '0' then
    return 'stale'
  end
end
