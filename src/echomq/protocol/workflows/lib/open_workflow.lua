-- Mark a workflow as running and create its row, which makes it a flow parent. Returns the key of the row.
--@use open_workflow_row
--@use load_workflow
--@use set_workflow_state
--@use schedule_check
local function open_workflow(workflow)
  set_workflow_state(workflow, 'running')
  set_field(workflow, 'finished_at', false)
  schedule_check(workflow)
  return open_workflow_row(workflow.base, workflow.id, get_field(workflow, 'name') or '')
end
