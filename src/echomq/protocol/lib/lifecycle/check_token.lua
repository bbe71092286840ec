-- Compare a fencing token with a row's `attempts` and `claim`. Returns 'gone' or 'stale', or nil if the token belongs
-- to the last claim.
--
-- A token is `<attempts>`, or `<attempts>:<claim id>` if the caller gave `take` a claim id. The number alone can repeat,
-- after a failover has undone a claim or when a job is created again under its id.
local function check_token(attempts, claim, token)
  if not attempts then
    return 'gone'
  end
  local is_current = token == attempts or (claim and token == attempts .. ':' .. claim)
  if not is_current or token == '0' then
    return 'stale'
  end
end
