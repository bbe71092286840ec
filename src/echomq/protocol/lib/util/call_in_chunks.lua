-- Run a variadic command over a list in chunks, because unpack is limited to about 8000 values.
--
-- The chunk size is even so that pairs are never split.
local function call_in_chunks(command, key, list)
  for first = 1, #list, 500 do
    redis.call(command, key, unpack(list, first, math.min(first + 499, #list)))
  end
end
