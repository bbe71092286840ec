-- A job's durable steps can have *undos*, which roll the steps back if the job fails for good. When such a job would be
-- dead-lettered, `retry` and the recovery of expired leases call this instead. It makes the job ready again, so that a
-- worker runs the undos. The job has left `active`. Call flush_lanes afterwards.
--
-- `ending` keeps the error with which the job dies after the undos. `unspent`, the number of attempts that do not count
-- against the limit, gives the job all its attempts back. `revived_after` keeps the worker of the last attempt from
-- failing the job again.
--@use make_ready
local function begin_undo(base, id, attempts, group, lane, reason, now)
  local job_key = base .. 'job:' .. id
  redis.call('HDEL', job_key, 'crashes', 'known_crashes')
  redis.call('HSET', job_key, 'ending', reason, 'last_error', reason, 'unspent', attempts, 'revived_after', attempts)
  make_ready(base, id, job_key, group, lane, now)
end
