-- Return the estimated bytes of a queue's per-minute statistics of the last 25 hours, and a function that frees about
-- `excess` bytes of them when memory is short. That deletes an hour's keys at a time, oldest first, and returns their
-- number. The usage of lanes goes last. The hourly totals are in other keys, which stay.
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
