-- Compare a fencing token with a row's `attempts`. Returns 'gone' or 'stale', or nil if it is that of the last claim.
local function check_token(attempts, token)
  if not attempts then
    return 'gone'
  elseif attempts ~= token or token == '0' then
    return 'stale'
  end
end
