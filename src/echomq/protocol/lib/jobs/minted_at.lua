-- Return the time at which a job id was generated, in Unix ms. Returns 0 if the id is malformed, which can happen
-- because the server accepts any id that starts with JOB.
--
-- An id is `JOB` and a number of 11 digits in base 62 (0-9, A-Z, a-z). That number divided by 2^22 is the time in ms
-- since 2024-01-01 UTC. The number has 63 bits and Lua numbers only 53, so it is kept in two parts, as
-- `high * 62^6 + low`. To divide the parts separately, 62^6 is written as `13542 * 2^22 + 970816`.
local function minted_at(id)
  local EPOCH_MS, MAX_MS = 1704067200000, 2199023255551
  if #id ~= 14 or string.find(id, '[^0-9A-Za-z]', 4) then
    return 0
  end
  local bytes, high, low = { string.byte(id, 4, 14) }, 0, 0
  for i = 1, 11 do
    local byte = bytes[i]
    low = low * 62 + byte - (byte < 65 and 48 or byte < 97 and 55 or 61)
    if i == 5 then
      high, low = low, 0
    end
  end
  local ms = high * 13542 + math.floor((high * 970816 + low) / 4194304)
  if ms > MAX_MS then
    return 0
  end
  return ms + EPOCH_MS
end
