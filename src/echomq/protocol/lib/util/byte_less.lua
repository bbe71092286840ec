-- Compare two strings bytewise, as sorted sets do. Lua's `<` depends on the server's locale.
local function byte_less(left, right)
  local length = math.min(#left, #right)
  for i = 1, length do
    local one, other = string.byte(left, i), string.byte(right, i)
    if one ~= other then
      return one < other
    end
  end
  return #left < #right
end
