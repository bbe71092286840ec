-- Return the number in a stored limit or weight, or nil if it is not an integer. Unlike a counter, it is never
-- incremented, and other clients may store one of any size. A huge one is reduced so that arithmetic stays exact.
local function parse_setting(text)
  if not string.find(text, '^%-?%d+$') then
    return nil
  end
  return #text <= 15 and tonumber(text) or math.max(math.min(tonumber(text), 999999999999999), -999999999999999)
end
