-- Parse a stored counter. Returns nil unless it is a canonical decimal of at most 15 characters.
--
-- In that range HINCRBY and DECR cannot fail, and Lua numbers stay exact even after adding a batch.
local function parse_counter(text)
  if text == '0' then
    return 0
  elseif #text <= 15 and string.find(text, '^%-?[1-9]%d*$') then
    return tonumber(text)
  end
  return nil
end
