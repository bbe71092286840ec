-- Make a job ready after removing it from `dead`, and clear its error, its crash count and any cancellation request.
--
-- With `fresh`, all earlier attempts become uncounted. `attempts` is the fencing token and must never decrease.
-- Setting `started` keeps a job that expired or was refused from ending that way again.
-- Setting the attempt in `awaited` to 0 lets the next attempt continue a workflow that has failed.
--@use make_ready
--@use now_ms
local function revive(base, id, job_key, attempts, group, lane, fresh)
  local cause = string.match(redis.call('HGET', job_key, 'last_error') or '', '^(%l+):')
  if fresh == '1' then
    redis.call('HDEL', job_key, 'last_error', 'died_at', 'cancel', 'crashes', 'unbatched', 'stalled')
    redis.call('HSET', job_key, 'unspent', attempts)
  else
    redis.call('HDEL', job_key, 'last_error', 'died_at', 'cancel', 'crashes', 'unbatched')
  end
  if cause == 'expired' or cause == 'refused' then
    redis.call('HSET', job_key, 'started', attempts)
  end
  local workflows = string.match(redis.call('HGET', job_key, 'awaited') or '', ' .*$')
  if workflows then
    redis.call('HSET', job_key, 'awaited', '0' .. workflows)
  end
  make_ready(base, id, job_key, group, lane, now_ms())
  local gate, is_ordered = unpack(redis.call('HMGET', job_key, 'gate', 'ordered'))
  if gate and is_ordered then
    --@use join_line
    join_line(base, gate, id)
  end
end
