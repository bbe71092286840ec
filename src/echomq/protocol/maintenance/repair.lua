-- repair: Scan one batch of keys for jobs that are in no set, and put them back.
--
-- Keys:
--   base    the queue's key prefix
-- Args:
--   cursor  cursor from the previous reply, or 0
--   budget  approximate number of keys to scan, 1 to 1000
-- Reply:
--   `["repaired", cursor, [id, ...]]`: cursor "0" is the end
--
-- This also lists a blocked or ordered job at its gate again, if a key of that gate has been deleted.
--
-- Jobs go to `dead` if their row says so, otherwise to their ready set. Waiting flow parents, partial rows
-- and jobs in corrupt lanes are skipped. The ring and the `lanes` registry are corrected for every lane in the batch.
--@use read_fields
--@use parse_limit
--@use make_ready
--@use prefix_pattern
--@use parse_cursor
--@use flush_lanes
--@use read_key
--@use try_load_lane
--@use try_read
--@use plan_gate_repair

local call = redis.call
local max_count = parse_limit('budget', budget, 1000)
local base = base_key
local row_prefix = base .. 'job:'
local sets = { base .. 'pending', base .. 'active', base .. 'schedule', base .. 'dead' }
local next_cursor, keys =
  unpack(call('SCAN', parse_cursor(cursor), 'MATCH', prefix_pattern(row_prefix), 'COUNT', max_count, 'TYPE', 'hash'))
local orphans = {}
for i = 1, 4 do
  read_key('ZCARD', sets[i]) -- type check
end

local function is_in_a_set(id, lane)
  for i = 1, 4 do
    if call('ZSCORE', sets[i], id) then
      return true
    end
  end
  return lane and call('ZSCORE', lane.key, id)
end

local seen, gate_repairs = {}, {}
for _, key in ipairs(keys) do
  local id = string.sub(key, #row_prefix + 1)
  -- Skip subkeys, which contain a colon, and keys that SCAN returns twice.
  if not seen[id] and not string.find(id, ':', 1, true) then
    seen[id] = true
    local row = read_fields(key, 'attempts', 'state', 'group', 'wait', 'gate', 'ordered', 'cancelled')
    local group = row.attempts and row.group or nil
    local lane = group and try_load_lane(base, group)
    local has_ready_set = lane or not group
    if row.attempts and has_ready_set and row.state ~= 'awaiting_children' and not is_in_a_set(id, lane) then
      orphans[#orphans + 1] = { id = id, key = key, dead = row.state == 'dead', group = group, lane = lane }
    end
    gate_repairs[#gate_repairs + 1] = row.attempts and plan_gate_repair(base, id, row) or nil
  end
end

-- Replace the inferred ring and registry membership with the actual one. flush_lanes writes the difference.
local lanes, ring_counts, duplicates = list_tracked_lanes(), {}, {}
if #lanes > 0 then
  for _, group in ipairs(call('LRANGE', base .. 'ring', 0, -1)) do
    ring_counts[group] = (ring_counts[group] or 0) + 1
  end
end
for _, lane in ipairs(lanes) do
  local times = ring_counts[lane.group] or 0
  lane.on_ring = times > 0
  lane.registered = call('ZSCORE', base .. 'lanes', lane.group) ~= false
  if times > 1 then
    duplicates[#duplicates + 1] = { group = lane.group, times = times }
  end
end

for _, entry in ipairs(duplicates) do
  call('LREM', base .. 'ring', 1 - entry.times, entry.group)
end
local ids = {}
for i, job in ipairs(orphans) do
  ids[i] = job.id
  if job.dead then
    call('ZADD', base .. 'dead', 0, job.id)
  else
    make_ready(base, job.id, job.key, job.group, job.lane)
  end
end
for _, repair_gate in ipairs(gate_repairs) do
  repair_gate()
end
if try_read('LLEN', base .. 'wake') then -- Otherwise no lane has been loaded, and no worker can be woken.
  flush_lanes(base)
end
return { 'repaired', next_cursor, ids }
