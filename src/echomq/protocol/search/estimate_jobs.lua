-- estimate_jobs: Tell roughly how many jobs each part of a queue has, for the progress of a scan.
--
-- Keys:
--   base   the queue's key prefix
-- Args:
--   group  only count the pending jobs of this lane, or empty
-- Reply:
--   `[scheduled, blocked, pending, active, dead, history, cancelled, tombstones]`: 0 only if there is nothing to scan
--
-- The first 100 lanes stand for all of them.
--@use parse_batch
--@use read_key

local function size(name)
  return read_key('ZCARD', base_key .. name)
end

local pending = size(group == '' and 'pending' or 'g:' .. group .. ':pending')
local lanes = group == '' and read_key('ZRANGE', base_key .. 'lanes', 0, 99) or {}
if #lanes > 0 then
  local jobs, count = 0, size('lanes')
  for _, lane in ipairs(lanes) do
    jobs = jobs + size('g:' .. lane .. ':pending')
  end
  pending = pending + math.max(math.ceil(jobs * count / #lanes), count - #lanes)
end

local history, oldest = 0, read_key('LRANGE', base_key .. 'history', 0, 0)
if oldest[1] then
  local _, first_total, _, first_jobs = parse_batch(oldest[1])
  local _, last_total = parse_batch(redis.call('LRANGE', base_key .. 'history', -1, -1)[1])
  history = first_total and last_total and math.max(last_total - first_total + first_jobs, 1) or 1
end
local blocked = read_key('ZCOUNT', base_key .. 'schedule', '+inf', '+inf')
local scheduled, active, dead = size('schedule') - blocked, size('active'), size('dead')
local cancelled, tombstones = size('dead:cancelled'), size('cancelled')
return { scheduled, blocked, pending, active, dead, history, cancelled, tombstones }
