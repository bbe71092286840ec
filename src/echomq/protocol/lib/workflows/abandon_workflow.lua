-- Have the next sweep cancel the workflow that a discarded job was awaiting. `job` has `state` and `awaited`.
local function abandon_workflow(base, job)
  local id = job.state == 'awaiting_children' and string.match(job.awaited or '', ' ([^ ]+)$')
  if id then
    redis.pcall('ZADD', base .. 'workflows:due', 'XX', 0, id)
  end
end
