-- Parse a stored limit or weight, and return nil if it is not an integer.
--
-- Unlike a counter, a setting is never incremented, and other clients may store a value of any size. A value with more
-- than 15 digits is clamped, so that Lua's arithmetic stays exact.
local function parse_setting(text)
  if not string.find(text, '^%-?%d+$') then
    return nil
  end
  return #text <= 15 and tonumber(text) or math.max(math.min(tonumber(text), 999999999999999), -999999999999999)
end
