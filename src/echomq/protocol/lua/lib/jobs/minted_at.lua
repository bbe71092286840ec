-- Return an id's timestamp in Unix ms, or 0 if it is malformed: the server accepts any id that starts with JOB.
--
-- Ids have 63 bits and Lua numbers only 53, so the timestamp and the low 22 bits are accumulated separately.
local EPOCH_MS, MAX_MS = 1704067200000, 2199023255551

local function minted_at(id)
  if #id ~= 14 then
    return 0
  end
  local ms, low = 0, 0
  for position = 4, 14 do
    local byte = string.byte(id, position)
    local digit
    if byte >= 48 and byte <= 57 then
      digit = byte - 48
    elseif byte >= 65 and byte <= 90 then
      digit = byte - 55
    elseif byte >= 97 and byte <= 122 then
      digit = byte - 61
    else
      return 0
    end
    low = low * 62 + digit
    local carry = math.floor(low / 4194304)
    low = low - carry * 4194304
    ms = ms * 62 + carry
  end
  if ms > MAX_MS then
    return 0
  end
  return ms + EPOCH_MS
end
