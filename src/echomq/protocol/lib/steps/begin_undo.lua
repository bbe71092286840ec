-- Start the rollback of a job that would die now, but has durable steps to undo. Its error is kept in `ending`, and it
-- becomes ready so that a worker runs the undos. The job has left `active`. Call flush_lanes afterwards.
--
-- `unspent` gives it all its attempts back, and `revived_after` keeps the last attempt's worker from failing it again.
--@use make_ready
local function begin_undo(base, id, attempts, group, lane, reason, now)
  local job_key = base .. 'job:' .. id
  redis.call('HDEL', job_key, 'crashes', 'known_crashes')
  redis.call('HSET', job_key, 'ending', reason, 'last_error', reason, 'unspent', attempts, 'revived_after', attempts)
  make_ready(base, id, job_key, group, lane, now)
end
