-- Count how many of these keys exist: the job's row, the backlog limits, the marker of resent enqueues, and any further
-- arguments. Usually none does, so this one command lets an enqueue skip its checks for duplicates and a full queue.
local function count_enqueue_keys(base, job_key, ...)
  return redis.call('EXISTS', job_key, base .. 'backlog', base .. 'resent', ...)
end
