-- Return the first `max_count` jobs of a sorted set that `drain` and `gdrain` may delete. A job with outstanding undos,
-- such as a refund, has to stay until a worker has run them. The search ends once it has passed 5,000 such jobs.
--@use try_read
--@use read_key
local function list_drainable(base, set_key, max_count)
  local ids, start = {}, 0
  while #ids < max_count and start - #ids < 5000 do
    local page = read_key('ZRANGE', set_key, start, start + max_count - 1)
    for i = 1, #page do
      if #ids < max_count and try_read('HEXISTS', base .. 'job:' .. page[i], 'undo') ~= 1 then
        ids[#ids + 1] = page[i]
      end
    end
    if #page < max_count then
      break
    end
    start = start + max_count
  end
  return ids
end
