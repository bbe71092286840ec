-- Parse a stored counter. Returns nil unless `text` is an integer of at most 15 characters, without leading zeros or
-- `+`.
--
-- For such a value, a later HINCRBY or DECR cannot fail halfway through a script, and Lua numbers stay exact even after
-- adding a batch.
local function parse_counter(text)
  if text == '0' then
    return 0
  elseif #text <= 15 and string.find(text, '^%-?[1-9]%d*$') then
    return tonumber(text)
  end
  return nil
end
