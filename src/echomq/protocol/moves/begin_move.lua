-- begin_move: Detach up to 100 jobs for a move to another queue, and return copies of them.
--
-- Keys:
--   moves    unfinished moves (zset)
--   base     the queue's key prefix
-- Args:
--   move_id  a name that is unique to this move, or empty to only check the jobs
--   target   the wire name of the queue or shard that receives the jobs
--   state    `pending`, `scheduled` or `dead`: the state that the jobs must be in
--   {id}     job id
-- Reply:
--   `[entry, ...]`: per job, its copy `[id, state, due, [field, value, ...], [line, ...]]` or the reason why it stays
--
-- The reasons are "gone", "changed", "locked", "corrupt", "workflow", "unique", "schedule" and "limited". A check
-- replies "movable" instead of a copy.
--
-- A detached job is in no set, so it cannot be claimed, and is locked, so it cannot be cancelled or removed. The reply
-- stops after 4 MiB, with at least one entry. Send the other jobs again with a new move id. A repeated call only
-- returns the copies again.
--@use is_locked
--@use load_lane
--@use remove_from_ready
--@use load_move
--@use export_job
--@use now_ms
--@use trim_lowest
--@use flush_lanes
--@use read_fields
--@use detach_job

-- Row fields that refer to data which stays in this queue, each with its reply.
local TIES = {
  { 'parent', 'workflow' },
  { 'workflow', 'workflow' },
  { 'awaited', 'workflow' },
  { 'unique', 'unique' },
  { 'schedule', 'schedule' },
}
local SETS = { pending = 'pending', scheduled = 'schedule', dead = 'dead' }

local call, base = redis.call, base_key
if not SETS[state] or string.find(move_id .. target, '%s') or #ARGV - more_args_at >= 100 then
  return redis.error_reply('ERR begin_move takes at most 100 pending, scheduled or dead jobs, and names without spaces')
end
local set_key, record_key, targets_key = base .. SETS[state], base .. 'moves:' .. move_id, base .. 'moved_to'
call('ZCARD', moves_key) -- type check
call('ZCARD', targets_key) -- type check
local has_begun, detached = load_move(base, move_id)
for _, job in ipairs(detached) do
  detached[job.id] = job
end
local names = { 'attempts', 'group', 'lock', 'gate', 'wait' }
for _, tie in ipairs(TIES) do
  names[#names + 1] = tie[1]
end

local function load_job(id)
  local key = base .. 'job:' .. id
  local job, corruption = read_fields(key, unpack(names))
  if corruption or string.find(id, '%s') then
    return nil, 'corrupt'
  elseif not job.attempts then
    return nil, 'gone'
  end
  local lane = state == 'pending' and job.group and load_lane(base, job.group)
  if lane and lane.corruption then
    return nil, 'corrupt'
  end
  local due = call('ZSCORE', lane and lane.key or set_key, id)
  if not due then
    return nil, 'changed'
  elseif is_locked(key, job.lock, function() return false end) then
    return nil, 'locked'
  end
  for _, tie in ipairs(TIES) do
    if job[tie[1]] then
      return nil, tie[2]
    end
  end
  if call('EXISTS', key .. ':dependencies', key .. ':processed', key .. ':failed', key .. ':unsuccessful') > 0 then
    return nil, 'workflow'
  end
  if job.gate then
    return nil, 'limited'
  end
  -- A job that an operator's rule has blocked is due at once, and needs `admit` again wherever it ends up.
  return { id = id, key = key, lane = lane, wait = job.wait, due = wait_gate(job) and '0' or due }
end

local entries, jobs, ids, is_taken, total_bytes = {}, {}, {}, {}, 0
for at = more_args_at, #ARGV do
  local id = ARGV[at]
  local job, entry = load_job(id)
  if job and (has_begun or is_taken[id]) then
    job, entry = nil, 'changed'
  end
  job = detached[id] or job
  if job and move_id == '' then
    entry = 'movable'
  elseif job then
    local size
    entry, size = export_job(job.key, id, state, job.due)
    jobs[#jobs + 1], ids[#ids + 1], is_taken[id], total_bytes = job, id, true, total_bytes + size
  end
  entries[#entries + 1] = entry
  if total_bytes > 4194304 then
    break
  end
end
if has_begun or #jobs == 0 then
  return entries
end

-- SET first: a server that is too full to accept the copies must not detach the jobs.
call('SET', record_key, target .. ' ' .. table.concat(ids, ' '))
call('ZADD', moves_key, 0, move_id)
call('ZADD', targets_key, now_ms(), target)
trim_lowest(targets_key, 256)
for _, job in ipairs(jobs) do
  if job.lane then
    remove_from_ready(base, job.id, job.lane.group, job.lane)
  else
    call('ZREM', set_key, job.id)
  end
  detach_job(base, job, move_id, state)
end
flush_lanes(base)
return entries
