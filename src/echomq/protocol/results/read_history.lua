-- read_history: Read batches of completed jobs, newest first.
--
-- Keys:
--   history  index of the batches (list)
-- Args:
--   limit    stop once the batches contain this many jobs, 1 to 1000
--   before   only read batches with a lower number, or empty to start with the newest
--   [ids]    only read batches that contain one of these jobs, separated by spaces
-- Reply:
--   `[next, [[number, ids, records], ...]]`: pass `next` as `before` until it is 0; `ids` is space-separated
--
-- Completing a job deletes it, so listings of completed jobs read this separate history. A *batch* is the jobs that a
-- worker completed with one `complete_recorded` call. The batch's entry in the index has its number and the job ids,
-- and the key `history:<number>` has the details (`records`).
--
-- Expired batches are skipped. A call examines at most 1000 batches, and stops after reading 4 MiB.
--@use parse_int
--@use parse_limit
--@use parse_batch
--@use read_key

local jobs_left, bytes_left = parse_limit('limit', limit, 100), 4194304
local end_number = before ~= '' and parse_int('before', before, 1)
local stop = read_key('LLEN', history_key) - 1
local newest_number = stop >= 0 and parse_batch(redis.call('LRANGE', history_key, -1, -1)[1])
if not newest_number then
  return { 0, {} }
end
-- Batch numbers are consecutive, so the entry at `index` has the number `index + offset`.
local offset, batches = newest_number - stop, {}
if end_number then
  stop = math.min(stop, end_number - offset - 1)
end

-- `wanted` is both a set of the requested ids, and a list of them between spaces, as they appear in an entry.
local wanted = {}
for id in string.gmatch(ids or '', '[^ ]+') do
  wanted[id], wanted[#wanted + 1] = true, ' ' .. id .. ' '
end
local function is_wanted(entry)
  if #wanted <= 1 then -- For a single id, a substring search is many times faster than splitting the entry.
    return #wanted == 0 or string.find(entry, wanted[1], 1, true)
  end
  for id in string.gmatch(entry, 'JOB[^ ]*') do
    if wanted[id] then
      return true
    end
  end
  return false
end

-- Walk the index backward, 50 entries at a time. `stop` is the position of the next entry to examine.
for _ = 1, 20 do
  if stop < 0 or jobs_left <= 0 or bytes_left <= 0 then
    break
  end
  local entries = redis.call('LRANGE', history_key, math.max(stop - 49, 0), stop)
  for i = #entries, 1, -1 do
    local entry = entries[i]
    local number, _, _, jobs, _, ids_at = parse_batch(is_wanted(entry) and entry or '')
    local records = number and redis.pcall('GET', history_key .. ':' .. number)
    stop, bytes_left = stop - 1, bytes_left - #entry
    if type(records) == 'string' then
      batches[#batches + 1] = { number + 0, string.sub(entry, ids_at), records }
      jobs_left, bytes_left = jobs_left - jobs, bytes_left - #records
    end
    if jobs_left <= 0 or bytes_left <= 0 then
      break
    end
  end
end
local next_before = stop < 0 and 0 or math.max(stop + offset + 1, 0)
return { next_before, batches }
