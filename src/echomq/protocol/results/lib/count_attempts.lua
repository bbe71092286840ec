-- Return a row's attempts without the claims that were released before they started.
--@use parse_counter
local function count_attempts(attempts, unstarted_claims)
  local claims, unstarted = parse_counter(attempts), parse_counter(unstarted_claims or '0')
  if claims and unstarted and unstarted > 0 and unstarted <= claims then
    return string.format('%.0f', claims - unstarted)
  end
  return attempts
end
