-- A job can start workflows and wait for them. When such a job is deleted, its workflows should stop too. Give them the
-- score 0 in `workflows:due`, so that the next `sweep_workflows` sees that their job is gone and cancels them.
--
-- `job` has two fields of the job's hash. `awaited` is set if the job has started any workflow, and `wait` lists each
-- awaited workflow as a line `#<id>`.
--@use read_wait
local function abandon_workflow(base, job)
  local _, detail = read_wait(job, 'any')
  for id in string.gmatch(job.awaited and detail or '', '\n#([^\n]+)') do
    redis.pcall('ZADD', base .. 'workflows:due', 'XX', 0, id)
  end
end
