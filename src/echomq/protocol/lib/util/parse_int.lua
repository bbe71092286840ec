-- Parse an integer argument of a script, and fail the script with an error that mentions `name` if it is out of range.
-- A script cannot roll back, so only call this before the first write.
--
-- The default maximum is 2^53 - 1, above which Lua numbers are inexact. NaN is rejected because it fails every
-- comparison.
local function parse_int(name, text, minimum, maximum)
  local number = tonumber(text)
  maximum = maximum or 9007199254740991
  if number and number >= minimum and number <= maximum and number % 1 == 0 then
    return number
  end
  error({ err = string.format('ERR %s must be an integer from %d to %.0f', name, minimum, maximum) })
end
