-- cancel: Delete a waiting job, or ask the worker to stop an active one.
--
-- Keys:
--   job       job row (hash)
--   pending   ready jobs without a lane (zset)
--   active    active jobs by lease deadline (zset)
--   schedule  scheduled jobs by due time (zset)
--   dead      dead jobs (zset)
--   base      the queue's key prefix
-- Args:
--   id        job id
--   reason    at most 4096 bytes
--   [state]   the state that the job must be in, or empty for any
-- Reply:
--   `["cancelled"]`: the job was deleted
--   `["asked"]`: the job is active, and the request was stored and published
--   `["dead"]`: the job is already dead
--   `["locked"]`: another client has locked the job
--   `["changed"]`: the job is not in `state`
--   `["gone"]`: the job does not exist
--   `WRONGTYPE`: a key has the wrong type
--
-- Only the worker can end an active job. A flow parent treats a deleted child as failed, or it would wait forever.
--@use is_wrong_type
--@use corrupt_row_error
--@use request_cancel
--@use is_locked
--@use now_ms
--@use or_raise
--@use load_lane
--@use load_parent
--@use remove_from_ready
--@use child_died
--@use notify_watchers
--@use release_key_and_gates
--@use abandon_workflow
--@use delete_job
--@use add_discard
--@use flush_lanes

local call, base = redis.call, base_key
if #reason > 4096 then
  return redis.error_reply('ERR the reason has ' .. #reason .. ' bytes and the limit is 4096')
end
local row = redis.pcall('HMGET', job_key, 'attempts', 'group', 'lock', 'parent', 'parent_queue', 'parent_policy',
  'watchers', 'payload')
if row.err and is_wrong_type(row) then
  return corrupt_row_error(id)
end
if not row[1] then
  return { 'gone' }
end
if state and state ~= '' and call('HGET', job_key, 'state') ~= state then
  return { 'changed' }
end
if call('ZSCORE', active_key, id) then
  request_cancel(base, id, reason)
  return { 'asked' }
end
if call('ZSCORE', dead_key, id) then
  return { 'dead' }
end
if is_locked(job_key, row[3], function() return false end) then
  return { 'locked' }
end
local group = row[2] or nil
local lane = group and or_raise(load_lane(base, group))
local parent = row[4] and or_raise(load_parent(base, row[4], row[5]))
call('ZCARD', pending_key) -- type check
call('ZCARD', schedule_key) -- type check

-- ZREM first: it is allowed at maxmemory, and so is every write after the first.
call('ZREM', schedule_key, id)
call('ZREM', pending_key, id)
if group then
  remove_from_ready(base, id, group, lane)
end
release_key_and_gates(base, id)
abandon_workflow(base, job_key)
delete_job(job_key)
add_discard(base, id, 'cancelled', reason, row[8])
if parent and parent.key ~= job_key then
  child_died(base, parent, id, row[6] == 'id' and 'id' or 'fp', 'cancelled: ' .. reason, now_ms())
end
if row[7] then
  notify_watchers(base, row[7], 'removed', id)
end
flush_lanes(base)
return { 'cancelled' }
