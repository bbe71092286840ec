-- A running job can stream output to its readers. The output is a Redis stream with one entry for each chunk.
-- output_span takes an entry from XRANGE, `{ id, { field, chunk } }`, and returns the byte offsets at which the chunk
-- starts and ends in the whole output. The entry's id is `<time>-<end offset>`.
--
-- A chunk counts as 32 bytes more than its length, so that a limit on the bytes also limits the number of entries.
local function output_cost(chunk)
  return #chunk + 32
end

local function output_span(entry)
  local last = tonumber(string.match(entry[1], '%d+$'))
  return last - output_cost(entry[2][2]), last
end
