-- cancel: take a job back: one that waits is deleted, one that runs is told to stop (ours, docs/wire.md).
--
-- keys   job        row of the job (hash)
--        pending    ready jobs of the flat set (zset)
--        active     leased jobs by lease end (zset)
--        schedule   jobs that wait for an instant (zset)
--        dead       jobs without attempts left (zset)
--        base       the queue's base, itself no key
-- args   id
--        reason   text, at most 4096 bytes
-- reply  ["cancelled"] deleted   ["asked"] it runs   ["dead"] nothing changed   ["gone"]
--        ["locked"] a worker of another speaker holds it   WRONGTYPE the row, or what deleting it writes, is damaged
--
-- Only its holder can end what runs: the reason stands in the row, and whoever listens is told. A flow parent is told
-- of a deleted child as of one that died, which it is when its holder ends it.
--@use is_broken
--@use broken_row
--@use as_utf8
--@use lock_holds
--@use now_ms
--@use need
--@use look_lane
--@use look_parent
--@use leave_ready
--@use child_died
--@use tell_watchers
--@use delete_job
--@use close_lanes

local call, base = redis.call, base_key
if #reason > 4096 then
  return redis.error_reply('ERR the reason has ' .. #reason .. ' bytes and the limit is 4096')
end
local row = redis.pcall('HMGET', job_key, 'attempts', 'group', 'lock', 'parent', 'parent_queue', 'parent_policy',
  'watchers')
if row.err and is_broken(row) then
  return broken_row(id)
end
if not row[1] then
  return { 'gone' }
end
if call('ZSCORE', active_key, id) then
  local event = cjson.encode({ event = 'cancel', job = as_utf8(id), reason = as_utf8(reason) })
  -- HDEL comes first: it is allowed on a full server, and whatever follows a script's first write is as well.
  call('HDEL', job_key, 'cancel')
  call('HSET', job_key, 'cancel', reason)
  redis.pcall('PUBLISH', base .. 'cancels', event)
  return { 'asked' }
end
if call('ZSCORE', dead_key, id) then
  return { 'dead' }
end
if lock_holds(job_key, row[3], function() return false end) then
  return { 'locked' }
end
local group = row[2] or nil
local lane = group and need(look_lane(base, group))
local parent = row[4] and need(look_parent(base, row[4], row[5]))
call('ZCARD', pending_key)
call('ZCARD', schedule_key)

-- ZREM comes first: it is allowed on a full server, and so is what follows it.
call('ZREM', schedule_key, id)
call('ZREM', pending_key, id)
if group then
  leave_ready(base, id, group, lane)
end
delete_job(job_key)
if parent and parent.key ~= job_key then
  child_died(base, parent, id, row[6] == 'id' and 'id' or 'fp', 'cancelled: ' .. reason, now_ms())
end
if row[7] then
  tell_watchers(base, row[7], 'removed', id)
end
close_lanes(base)
return { 'cancelled' }
