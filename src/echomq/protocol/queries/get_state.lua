-- get_state: Find out which state a job is in.
--
-- Keys:
--   pending   ready jobs without a lane (zset)
--   active    active jobs by lease deadline (zset)
--   schedule  scheduled jobs by due time (zset)
--   dead      dead jobs (zset)
--   job       job row (hash)
-- Args:
--   id        job id
-- Reply:
--   `state`: "pending", "active", "scheduled", "blocked", "dead", "awaiting_children", "moving", "unknown" or "absent"
--   `WRONGTYPE`: the row is not a hash
--
-- Set membership takes precedence over the row's `state` field. A job waiting in a lane is pending.
--@use is_wrong_type
--@use corrupt_row_error
--@use queue_base

if redis.call('ZSCORE', pending_key, id) then
  return 'pending'
end
if redis.call('ZSCORE', active_key, id) then
  return 'active'
end
local due = redis.call('ZSCORE', schedule_key, id)
if due then
  return tonumber(due) == math.huge and 'blocked' or 'scheduled'
end
if redis.call('ZSCORE', dead_key, id) then
  return 'dead'
end
local row = redis.pcall('HMGET', job_key, 'state', 'group')
if row.err and is_wrong_type(row) then
  return corrupt_row_error(id)
end
if not row[1] then
  return 'absent'
end
if row[2] and redis.call('ZSCORE', queue_base(job_key, id) .. 'g:' .. row[2] .. ':pending', id) then
  return 'pending'
end
return (row[1] == 'awaiting_children' or row[1] == 'moving') and row[1] or 'unknown'
