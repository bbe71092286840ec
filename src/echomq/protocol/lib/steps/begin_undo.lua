-- Keep a job that has outstanding undos from dying: store its error, and make it ready with new attempts, so that a
-- worker runs them. The job has left `active`. Requires flush_lanes.
--
-- `revived_after` fences off the last attempt; see load_open_attempt.
--@use make_ready
local function begin_undo(base, id, attempts, group, lane, reason, now)
  local job_key = base .. 'job:' .. id
  redis.call('HDEL', job_key, 'crashes', 'known_crashes')
  redis.call('HSET', job_key, 'ending', reason, 'last_error', reason, 'unspent', attempts, 'revived_after', attempts)
  make_ready(base, id, job_key, group, lane, now)
end
