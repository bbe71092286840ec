-- Workers keep the records of finished jobs within a memory budget, with `measure_records` and `drop_records`. This
-- fragment covers stored results. The hash `results` has each task's total bytes, and the list `results:<task>` has the
-- task's results in batches, as `<expires_at> <bytes> <names>`, oldest first.
--
-- Returns the total bytes, a function that frees about `excess` bytes, and `[task, bytes, ...]`. The function deletes
-- the oldest results of the task that takes the most memory. It returns how many it has deleted, up to 100 of their job
-- ids, and that task.
--@use try_read
--@use now_ms
--@use pop_results
local function result_records(base)
  local stored, by_task, total, largest, largest_size = try_read('HGETALL', base .. 'results') or {}, {}, 0, nil, 0
  for i = 1, math.min(#stored, 2000), 2 do
    local task, size = stored[i], tonumber(string.match(stored[i + 1], '^%d+$'))
    local newest = (try_read('LRANGE', base .. 'results:' .. task, -1, -1) or {})[1]
    -- If even the newest batch has expired, the task's stored total is outdated and does not count.
    if size and tonumber(string.match(newest or '', '^%d+') or 0) > now_ms() then
      by_task[#by_task + 1], by_task[#by_task + 2], total = task, size, total + size
      if size > largest_size then
        largest, largest_size = task, size
      end
    end
  end
  return total,
    function(excess)
      local dropped, ids = 0, {}
      pop_results(base, largest, 10, function(_, bytes, names)
        if excess <= 0 then
          return false
        end
        for name in string.gmatch(names, '%S+') do
          -- A name is a job id, or the first 9 characters of an id. The jobs with that prefix that stored no result
          -- share one key of receipts, which show that they completed.
          redis.call('DEL', #name == 9 and base .. 'receipts:' .. name or base .. 'job:' .. name .. ':result')
          dropped = dropped + 1
          if #name ~= 9 and #ids < 100 then
            ids[#ids + 1] = name
          end
        end
        excess = excess - bytes
        return true
      end)
      return dropped, ids, largest
    end,
    by_task
end
