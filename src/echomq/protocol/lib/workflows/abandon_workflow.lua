-- When a job is discarded while it waits for workflows that it started, make them due for sweep_workflows, which
-- cancels them. `job.awaited` is set if it has started any, and `job.wait` lists each as a line `#<id>`.
--@use read_wait
local function abandon_workflow(base, job)
  local _, detail = read_wait(job, 'any')
  for id in string.gmatch(job.awaited and detail or '', '\n#([^\n]+)') do
    redis.pcall('ZADD', base .. 'workflows:due', 'XX', 0, id)
  end
end
