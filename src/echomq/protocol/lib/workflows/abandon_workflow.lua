-- Have the next sweep cancel the workflows that a discarded job was awaiting. `job` has `wait` and `awaited`.
--@use read_wait
local function abandon_workflow(base, job)
  local _, detail = read_wait(job, 'any')
  for id in string.gmatch(job.awaited and detail or '', '\n#([^\n]+)') do
    redis.pcall('ZADD', base .. 'workflows:due', 'XX', 0, id)
  end
end
