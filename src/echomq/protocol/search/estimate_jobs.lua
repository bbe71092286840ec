-- estimate_jobs: Tell roughly how many jobs each part of a queue has, for the progress of a scan.
--
-- Keys:
--   base   the queue's key prefix
-- Args:
--   group  only count the pending jobs of this lane, or empty
-- Reply:
--   `[scheduled, blocked, pending, active, dead, history, cancelled, tombstones]`: 0 only if there is nothing to scan
--
-- The first 100 lanes stand for all of them. Corrupt keys count as empty.
--@use try_read
--@use parse_batch

local function size(name)
  return try_read('ZCARD', base_key .. name) or 0
end

local pending = size(group == '' and 'pending' or 'g:' .. group .. ':pending')
local lanes = group == '' and try_read('ZRANGE', base_key .. 'lanes', 0, 99) or {}
if #lanes > 0 then
  local jobs, count = 0, size('lanes')
  for _, lane in ipairs(lanes) do
    jobs = jobs + size('g:' .. lane .. ':pending')
  end
  pending = pending + math.max(math.ceil(jobs * count / #lanes), count - #lanes)
end

local history, oldest = 0, try_read('LRANGE', base_key .. 'history', 0, 0)
if oldest and oldest[1] then
  local _, first_total, _, first_jobs = parse_batch(oldest[1])
  local _, last_total = parse_batch(redis.call('LRANGE', base_key .. 'history', -1, -1)[1])
  history = first_total and last_total and math.max(last_total - first_total + first_jobs, 1) or 1
end
local blocked = try_read('ZCOUNT', base_key .. 'schedule', '+inf', '+inf') or 0
return {
  size('schedule') - blocked,
  blocked,
  pending,
  size('active'),
  size('dead'),
  history,
  size('dead:cancelled'),
  size('cancelled'),
}
