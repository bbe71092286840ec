-- Format an integer in decimal. tostring would use exponent notation for large values.
--
-- `%d` is three times as fast as `%.0f`, but overflows on 32-bit servers.
local function format_int(number)
  return string.format(number >= 0 and number < 2147483648 and '%d' or '%.0f', number)
end
