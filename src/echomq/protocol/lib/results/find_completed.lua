-- Return the set of those `ids` whose jobs are known to have completed: by a stored result, a receipt or the history.
-- Completing a job deletes its hash, so the usual check for a duplicate id does not catch the repeat of such a job.
--
-- The history has no index by job, so this searches its newest 100,000 batches, once for all ids. A job whose id was
-- generated a moment ago cannot be far back, so a caller that generates an id just before each enqueue only pays for a
-- search of 100 batches.
--@use format_int
--@use has_completed
--@use minted_at
--@use now_ms
--@use parse_batch
local function find_completed(base, ids)
  local completed, wanted, count, last_id = {}, {}, 0, nil
  local page_size, pages, now = 100, 1, now_ms()
  for _, id in ipairs(ids) do
    if has_completed(base, id) then
      completed[id] = true
    elseif not wanted[id] then
      wanted[id], count, last_id = true, count + 1, id
      if math.abs(now - minted_at(id)) > 1000 then
        page_size, pages = 1000, 100
      end
    end
  end
  local index_key, only = base .. 'history', count == 1 and ' ' .. last_id .. ' '
  for page = 1, count > 0 and pages or 0 do
    local stop = (1 - page) * page_size - 1
    local entries = redis.pcall('LRANGE', index_key, format_int(stop - page_size + 1), format_int(stop))
    for i = #entries, 1, -1 do
      -- For a single id, a substring search is many times faster than splitting the entry.
      if not only or string.find(entries[i], only, 1, true) then
        for id in string.gmatch(entries[i], 'JOB[^ ]*') do
          local number = wanted[id] and parse_batch(entries[i])
          -- The index can outlive an expired batch.
          if number and redis.call('EXISTS', index_key .. ':' .. number) == 1 then
            completed[id], wanted[id], count = true, nil, count - 1
          end
        end
      end
    end
    if count == 0 or #entries < page_size then
      break
    end
  end
  return completed
end
