-- Return for how many ms a failed workflow is kept before it is deleted.
--
-- A workflow's jobs can run in other queues, and a dead job needs the workflow for its inputs when it is retried. The
-- result is therefore the longest period among the workflow's own queue and the queues in which its jobs have failed,
-- which the field `failed_in` lists. `default` is used for a queue whose retention policy has no period.
--@use load_workflow
--@use read_failed_period
local function read_workflow_period(workflow, default)
  local period = read_failed_period(workflow.base) or default
  for queue in string.gmatch(get_field(workflow, 'failed_in') or '', '%S+') do
    period = math.max(period, read_failed_period(workflow.base, queue) or default)
  end
  return period
end
