-- The scripts that enqueue one job call this first, to count how many of these keys exist: the job's row, the queue's
-- limits on waiting jobs (`backlog`), the marker that a producer has recently sent an enqueue twice (`resent`), and any
-- further arguments. Usually none exists, so this one command lets the script skip its checks for a duplicate and for a
-- full queue.
local function count_enqueue_keys(base, job_key, ...)
  return redis.call('EXISTS', job_key, base .. 'backlog', base .. 'resent', ...)
end
