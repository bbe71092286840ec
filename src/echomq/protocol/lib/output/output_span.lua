-- Return the offsets at which an entry of an output stream starts and ends. Its id is `<time>-<end>`.
--
-- A chunk counts as 32 bytes more than its length, so a limit on the bytes also limits the number of entries.
local function output_cost(chunk)
  return #chunk + 32
end

local function output_span(entry)
  local last = tonumber(string.match(entry[1], '%d+$'))
  return last - output_cost(entry[2][2]), last
end
