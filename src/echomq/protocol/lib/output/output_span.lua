-- A job's streamed output has one stream entry per chunk. output_span returns the byte offsets at which an entry starts
-- and ends in that output. The entry's id is `<time>-<end offset>`.
--
-- A chunk counts as 32 bytes more than its length, so a limit on the bytes also limits the number of entries.
local function output_cost(chunk)
  return #chunk + 32
end

local function output_span(entry)
  local last = tonumber(string.match(entry[1], '%d+$'))
  return last - output_cost(entry[2][2]), last
end
