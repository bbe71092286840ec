-- promote: Move due jobs from `schedule` to their ready sets.
--
-- Keys:
--   schedule  scheduled jobs by due time (zset)
--   pending   ready jobs without a lane (zset)
-- Args:
--   base      the queue's key prefix
--   [limit]   maximum jobs, 1 to 1000 (default 100)
-- Reply:
--   `count`: due ids; call again if it equals the limit
--
-- Ghosts are dropped. Jobs with a corrupt row or lane are dead-lettered. A unique job that `follows` a running
-- one stays scheduled for another 500 ms, or 5 s if that one is suspended. If that one is waiting instead, for example
-- for a retry, it is deleted.
--@use is_wrong_type
--@use parse_limit
--@use parse_priority
--@use now_ms
--@use load_lane
--@use add_many_to_lane
--@use mark_corrupt
--@use call_in_chunks
--@use changes
--@use supersede
--@use flush_lanes

local call, pcall = redis.call, redis.pcall
local max_count = parse_limit('limit', limit, 100)
local row_prefix = base .. 'job:'
local now = now_ms()
local due = call('ZRANGE', schedule_key, '-inf', now, 'BYSCORE', 'LIMIT', 0, max_count)
if #due == 0 then
  return 0
end

local rows, groups, seen_groups, priorities = {}, {}, {}, {}
for i = 1, #due do
  local row = pcall('HMGET', row_prefix .. due[i], 'attempts', 'group', 'priority', 'follows', 'unique')
  local group = row[1] and row[2]
  rows[i] = row
  if row[3] then
    priorities[due[i]] = parse_priority(row[3])
  end
  if group and not seen_groups[group] then
    seen_groups[group], groups[#groups + 1] = true, group
  end
end
preload_lanes(base, groups)

local followers, postponed, is_skipped = {}, {}, {}
for i = 1, #due do
  local predecessor = rows[i][1] and rows[i][4]
  if predecessor then
    local row = pcall('HMGET', row_prefix .. predecessor, 'state', 'suspended')
    local state = row[1]
    local is_suspended = row[2] and (state == 'scheduled' or state == 'pending')
    local is_active = type(pcall('ZSCORE', base .. 'active', predecessor)) == 'string'
    if is_suspended or is_active or state == 'awaiting_children' then
      postponed[#postponed + 1], is_skipped[due[i]] = { id = due[i], delay = is_suspended and 5000 or 500 }, true
    else
      followers[#followers + 1], is_skipped[predecessor] = i, state == 'scheduled'
    end
  end
end

local ready, flat, corrupt, to_mark = {}, {}, {}, {}
for i = 1, #due do
  local id = due[i]
  local job_key, row = row_prefix .. id, is_skipped[id] and {} or rows[i]
  if row.err and is_wrong_type(row) then
    corrupt[#corrupt + 1] = id
  elseif row[1] and row[2] then
    local lane, corruption = load_lane(base, row[2])
    if corruption then
      corrupt[#corrupt + 1], to_mark[#to_mark + 1] = id, { key = job_key, corruption = corruption }
    else
      ready[#ready + 1] = job_key
      lane.new_ids = lane.new_ids or {}
      lane.new_ids[#lane.new_ids + 1] = id
    end
  elseif row[1] then
    ready[#ready + 1] = job_key
    local used = #flat
    flat[used + 1], flat[used + 2] = 0 - (priorities[id] or 0), id
  end
end
if #flat > 0 then
  call('ZCARD', pending_key) -- type check
end
if #corrupt > 0 then
  call('ZCARD', base .. 'dead') -- type check
end

-- ZREM first: it is allowed at maxmemory, and so is every write after the first.
call_in_chunks('ZREM', schedule_key, due)
for _, job in ipairs(postponed) do
  call('ZADD', schedule_key, now + job.delay, job.id)
end
if #followers > 0 then
  for _, i in ipairs(followers) do
    supersede(base, rows[i][4], due[i])
    call('HDEL', row_prefix .. due[i], 'follows')
    pcall('HDEL', base .. 'lua_only', 'follows:' .. (rows[i][5] or ''))
  end
end
call_in_chunks('ZADD', pending_key, flat)
changes.flat = #flat / 2
for _, lane in ipairs(loaded_lanes) do
  if lane.new_ids then
    add_many_to_lane(lane, lane.new_ids, priorities)
  end
end
for i = 1, #ready do
  call('HSET', ready[i], 'state', 'pending', 'ready_at', now)
end
for _, id in ipairs(corrupt) do
  call('ZADD', base .. 'dead', 0, id)
end
for _, job in ipairs(to_mark) do
  mark_corrupt(job.key, job.corruption, now)
end
flush_lanes(base)
return #due
