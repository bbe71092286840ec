-- When memory is short, workers drop finished workflows. Return the loaded workflow if it may be dropped as one of
-- `class`, and otherwise nil. The class is 'succeeded' if the workflow and all its jobs completed, and 'failed' if
-- someone may still retry the workflow or one of its jobs.
--
-- A workflow has to stay if it was submitted with its own retention period, or while the job that started it (`parent`)
-- exists. A failed workflow also stays if a retention policy says how long to keep failures.
--@use read_workflow_period
--@use load_workflow
--@use classify_workflow
--@use try_read
local function droppable_workflow(base, id, class)
  -- A corrupt workflow stays. Failing the call would switch off the memory budget, which all queues share.
  local workflow = try_read('HLEN', base .. 'workflow:' .. id) and load_workflow(base, id)
  local state = workflow and workflow.fields.state
  if (state ~= 'completed' and state ~= 'failed' and state ~= 'cancelled') or classify_workflow(workflow) ~= class then
    return nil
  elseif class == 'failed' and read_workflow_period(workflow, 0) > 0 then
    return nil
  end
  local parent = get_field(workflow, 'parent')
  return not (parent and try_read('HEXISTS', base .. 'job:' .. parent, 'attempts') == 1) and workflow or nil
end
