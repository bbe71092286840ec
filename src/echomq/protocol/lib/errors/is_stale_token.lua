-- Check an optional fencing token. An empty or missing token is accepted.
local function is_stale_token(attempts, token)
  return token and token ~= '' and (token ~= attempts or token == '0')
end
