-- Report to a job's flow parent, if it has one, that the job will not run. Call it while the row still exists, and
-- after a first write that is allowed at maxmemory.
--
-- The report is queued in `flow:outbox` for the next pump, so that none of the parent's keys has to be validated. It is
-- omitted for a dead job, which was reported when it died, and if the row or that list is corrupt. The policy 'id'
-- ignores the failure, and 'fp' fails the parent.
--@use read_fields
--@use failure_entry
--@use queue_name
local function child_lost(base, job_key, id, reason)
  local job = read_fields(job_key, 'parent', 'parent_queue', 'parent_policy', 'state')
  if job.parent and job.state ~= 'dead' then
    local policy = job.parent_policy == 'id' and 'id' or 'fp'
    local entry = failure_entry(job.parent_queue or queue_name(base), job.parent, id, policy, reason)
    redis.pcall('RPUSH', base .. 'flow:outbox', entry)
  end
end
