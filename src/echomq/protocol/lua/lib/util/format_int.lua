-- Format an integer in decimal. tostring would use exponent notation for large values.
local function format_int(number)
  return string.format('%.0f', number)
end
