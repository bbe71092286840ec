-- Count the jobs of the first 100 unfinished moves. Corrupt keys count as empty.
--@use try_read
local function count_moving(base)
  local count = 0
  for _, move_id in ipairs(try_read('ZRANGE', base .. 'moves', 0, 99) or {}) do
    count = count + select(2, string.gsub(try_read('GET', base .. 'moves:' .. move_id) or '', ' ', ''))
  end
  return count
end
