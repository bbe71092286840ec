-- drain: Delete one batch of waiting jobs, in set order.
--
-- Keys:
--   base        the queue's key prefix
--   pending     ready jobs without a lane (zset)
--   [schedule]  omit to keep scheduled jobs (zset)
-- Args:
--   [limit]     maximum jobs, 1 to 1000 (default 1000)
-- Reply:
--   `count`: jobs deleted; call again if it equals the limit
--
-- An operator calls this to empty a queue. It deletes the ready jobs without a group first, and then the scheduled
-- jobs. Active jobs, dead jobs and recurring schedules are not affected. Neither are lanes, which `gdrain` empties. If
-- a deleted job has a flow parent, the parent treats the job as failed. Jobs with outstanding undos stay.
--@use list_drainable
--@use discard_job
--@use parse_limit
--@use call_in_chunks
--@use read_key

local max_count = parse_limit('limit', limit, 1000)
local waiting = list_drainable(base_key, pending_key, max_count)
local scheduled = {}
if schedule_key then
  read_key('ZCARD', schedule_key) -- type check
end
if schedule_key and #waiting < max_count then
  scheduled = list_drainable(base_key, schedule_key, max_count - #waiting)
end
call_in_chunks('ZREM', pending_key, waiting)
if #scheduled > 0 then
  call_in_chunks('ZREM', schedule_key, scheduled)
end
for _, ids in ipairs({ waiting, scheduled }) do
  for i = 1, #ids do
    discard_job(base_key, ids[i], { reason = 'removed' })
  end
end
return #waiting + #scheduled
