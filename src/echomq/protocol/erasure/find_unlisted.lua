-- find_unlisted: Scan about 250 keys for batches that the list `history` no longer has.
--
-- Keys:
--   base    the queue's key prefix
-- Args:
--   cursor  cursor from the previous reply, or 0
-- Reply:
--   `[cursor, [[number, records], ...]]`: call again until the cursor is "0"
--
-- The history stores completed jobs in numbered batches, `history:<number>`, and the list `history` is their index. The
-- list can be evicted or expire before its batches, and its numbers then start again at 1. An operator's *erasure*,
-- which removes every trace of some jobs, calls this to find the batches that were left behind.
--
-- Each entry of the list has a running total of jobs. If the last total equals the queue's count of completed jobs, the
-- list has never been lost, and nothing is scanned.
--@use parse_batch
--@use parse_cursor
--@use prefix_pattern
--@use read_key

local key, from, found = base_key .. 'history', parse_cursor(cursor), {}
local first = parse_batch(read_key('LRANGE', key, 0, 0)[1] or '')
local last, total = parse_batch(read_key('LRANGE', key, -1, -1)[1] or '')
if tonumber(total or 0) == tonumber(read_key('HGET', base_key .. 'metrics:completed', 'count') or 0) then
  return { '0', found }
end
local next_cursor, keys = unpack(redis.call('SCAN', from, 'MATCH', prefix_pattern(key .. ':'), 'COUNT', 250))
for _, name in ipairs(keys) do
  local number = string.match(name, '^%d+$', #key + 2)
  local is_unlisted = number and (tonumber(number) < tonumber(first or 0) or tonumber(number) > tonumber(last or 0))
  local records = is_unlisted and read_key('GET', name)
  if records and records ~= '' then
    found[#found + 1] = { number, records }
  end
end
return { next_cursor, found }
