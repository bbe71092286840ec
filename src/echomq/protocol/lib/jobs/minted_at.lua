-- Return an id's timestamp in Unix ms, or 0 if it is malformed: the server accepts any id that starts with JOB.
--
-- The timestamp is the id's number divided by 2^22. Ids have 63 bits and Lua numbers only 53, so the number is kept as
-- `high * 62^6 + low`, where 62^6 is `13542 * 2^22 + 970816`. Scans call this for every lane, so it has no loop.
local EPOCH_MS, MAX_MS = 1704067200000, 2199023255551
local DIGITS = {}
for digit = 0, 61 do
  DIGITS[digit + (digit < 10 and 48 or digit < 36 and 55 or 61)] = digit
end

local function minted_at(id)
  if #id ~= 14 or string.find(id, '[^0-9A-Za-z]', 4) then
    return 0
  end
  local a, b, c, d, e, f, g, h, i, j, k = string.byte(id, 4, 14)
  local high = (((DIGITS[a] * 62 + DIGITS[b]) * 62 + DIGITS[c]) * 62 + DIGITS[d]) * 62 + DIGITS[e]
  local low = ((((DIGITS[f] * 62 + DIGITS[g]) * 62 + DIGITS[h]) * 62 + DIGITS[i]) * 62 + DIGITS[j]) * 62 + DIGITS[k]
  local ms = high * 13542 + math.floor((high * 970816 + low) / 4194304)
  if ms > MAX_MS then
    return 0
  end
  return ms + EPOCH_MS
end
