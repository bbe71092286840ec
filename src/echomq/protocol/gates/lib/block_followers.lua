-- Under the rate limit of a lane or queue, jobs are claimed a few at a time. If a gate had to refuse a backlog job by
-- job, the backlog would hold the permits for as long as that takes, and the jobs behind it would wait.
--
-- A gate that has blocked jobs refuses every newcomer. `block` therefore calls this to block the next ready jobs of the
-- same gate without a claim, going by the gate that their producer has named. `lane` is nil for jobs without a lane.
--@use block_job
--@use read_fields
--@use remove_from_ready
--@use wait_gate
local MAX_FOLLOWERS = 100
local MAX_GAP = 10 -- The search ends after this many other jobs in a row.

local function block_followers(base, gate, lane, is_ordered)
  local gap = 0
  for _, id in ipairs(redis.call('ZRANGE', lane and lane.key or base .. 'pending', 0, MAX_FOLLOWERS - 1)) do
    local job =
      read_fields(base .. 'job:' .. id, 'attempts', 'gate', 'group', 'priority', 'ordered', 'wait', 'duplicates')
    local is_newcomer = job.attempts == '0' and not wait_gate(job)
    local has_same_gate = job.gate == gate and not job.duplicates -- A duplicate may have replaced the job's key.
    if is_newcomer and has_same_gate and (job.ordered or not is_ordered) then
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
