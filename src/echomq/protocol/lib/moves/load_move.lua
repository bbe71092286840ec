-- Return the target of a move and its jobs that are still detached, as `{ id, key, state, due, group }`.
--
-- The target is nil if the move has no record.
--@use read_fields
local function load_move(base, move_id)
  local target, ids = string.match(redis.call('GET', base .. 'moves:' .. move_id) or '', '^(%S+)(.*)$')
  local jobs = {}
  for id in string.gmatch(ids or '', '%S+') do
    local key = base .. 'job:' .. id
    local row = read_fields(key, 'moving', 'group')
    local owner, state, due = string.match(row.moving or '', '^(%S+) (%S+) (%S+)$')
    if owner == move_id then
      jobs[#jobs + 1] = { id = id, key = key, state = state, due = due, group = row.group or nil }
    end
  end
  return target, jobs
end
