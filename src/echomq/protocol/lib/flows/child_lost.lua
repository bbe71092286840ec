-- Report to a job's flow parent, if it has one, that the job will not run. Call it while the row still exists, and
-- after a first write that is allowed at maxmemory.
--
-- The report goes through the outbox even for a local parent, so that no other key has to be validated. It is omitted
-- for a dead job, which was reported when it died, and if the row or the outbox is corrupt.
--@use queue_name
local function child_lost(base, job_key, id, reason)
  local row = redis.pcall('HMGET', job_key, 'parent', 'parent_queue', 'parent_policy', 'state')
  if row[1] and row[4] ~= 'dead' then
    local policy = row[3] == 'id' and 'id' or 'fp'
    local entry = table.concat({ '', 'fail', row[2] or queue_name(base), row[1], id, policy, reason }, '\0')
    redis.pcall('RPUSH', base .. 'flow:outbox', entry)
  end
end
