-- Have the next sweep cancel the workflow that a job is awaiting. Call it just before deleting the job's row.
local function abandon_workflow(base, job_key)
  local row = redis.pcall('HMGET', job_key, 'state', 'awaited')
  local id = row[1] == 'awaiting_children' and string.match(row[2] or '', ' ([^ ]+)$')
  if id then
    redis.pcall('ZADD', base .. 'workflows:due', 'XX', 0, id)
  end
end
