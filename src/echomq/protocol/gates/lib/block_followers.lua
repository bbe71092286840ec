-- A gate that has blocked jobs refuses every newcomer. `block` therefore calls this to block the next ready jobs of the
-- same gate without a claim, going by the gate that their producer has named. `lane` is nil for jobs without a lane.
--
-- That saves a claim and a refusal for each job. It matters most if the lane or queue has a rate limit (`has_rate`):
-- jobs are then claimed a few at a time, and a backlog would hold the permits until the gate had refused each of its
-- jobs. Without such a limit, a worker can send many blocks at once, so each of them looks at fewer jobs.
--@use block_job
--@use read_fields
--@use remove_from_ready
--@use try_read
--@use wait_gate
local MAX_FOLLOWERS = 20
local MAX_FOLLOWERS_UNDER_RATE = 100
local MAX_GAP = 10 -- The search ends after this many other jobs in a row.

-- Return the fields of a job's row if the gate would refuse the job as a newcomer.
local function read_follower(job_key, gate, is_ordered)
  if try_read('HGET', job_key, 'gate') ~= gate then
    return nil
  end
  local job = read_fields(job_key, 'attempts', 'group', 'priority', 'ordered', 'wait', 'duplicates')
  local is_newcomer = job.attempts == '0' and not (job.wait and wait_gate(job))
  -- A duplicate may have replaced the job's key.
  return is_newcomer and not job.duplicates and (job.ordered or not is_ordered) and job
end

local function block_followers(base, gate, lane, is_ordered, has_rate)
  local gap, max_jobs = 0, has_rate and MAX_FOLLOWERS_UNDER_RATE or MAX_FOLLOWERS
  for _, id in ipairs(redis.call('ZRANGE', lane and lane.key or base .. 'pending', 0, max_jobs - 1)) do
    local job = read_follower(base .. 'job:' .. id, gate, is_ordered)
    if job then
      remove_from_ready(base, id, lane and lane.group, lane)
      block_job(base, gate, id, job, is_ordered)
      gap = 0
    elseif gap == MAX_GAP then
      return
    else
      gap = gap + 1
    end
  end
end
