-- Report to a job's flow parent, if it has one, that the job will not run. Call it while the row still exists, and
-- after a first write that is allowed at maxmemory.
--
-- The report goes through the flow outbox even for a local parent, so that no other key has to be validated. It is
-- omitted for a dead job, which was reported when it died, and if the row or the flow outbox is corrupt.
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
