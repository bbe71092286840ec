-- Workers keep the records of finished jobs within a memory budget, with `measure_records` and `drop_records`. This
-- fragment covers the statistics for charts: a hash for each minute by task (`series:m<minute>`) for 25 hours, and by
-- sub-queue (`series:lanes:m<minute>`) for one hour.
--
-- Returns their estimated bytes, and a function that frees about `excess` bytes and returns the number of deleted keys.
-- That function deletes 60 minutes at a time, oldest first, and the sub-queue hashes last. The hourly totals are in
-- other keys, which stay.
--@use now_ms
--@use hash_bytes
local function chart_records(base)
  local current, hours, total = math.floor(now_ms() / 60000), {}, 0
  local function add_hour(prefix, last)
    local keys = {}
    for i = 1, 60 do
      keys[i] = string.format('%s%s%d', base, prefix, last - i + 1)
    end
    local count, size = redis.call('EXISTS', unpack(keys)), 0
    -- Measure only the newest hash that exists, and assume that the others of this hour have the same size.
    for i = 1, count > 0 and 60 or 0 do
      size = size > 0 and size or hash_bytes(keys[i]) * count
    end
    hours[#hours + 1], total = { keys = keys, size = size }, total + size
  end
  for last = current - 1440, current, 60 do
    add_hour('series:m', last)
  end
  add_hour('series:lanes:m', current)
  return total,
    function(excess)
      local dropped = 0
      for _, hour in ipairs(hours) do
        if excess > 0 and hour.size > 0 then
          dropped, excess = dropped + redis.call('DEL', unpack(hour.keys)), excess - hour.size
        end
      end
      return dropped
    end
end
