-- Commit a complete draft. The next pump enqueues its roots.
--@use load_workflow
--@use now_ms
--@use open_workflow
local function start_workflow(workflow)
  open_workflow(workflow)
  set_field(workflow, 'created_at', now_ms())
  push_work(workflow, 'notify', '-1')
end

local function is_complete_draft(workflow, submission_id)
  return workflow.fields.state == 'draft' and workflow.fields.token == submission_id
    and get_number(workflow, 'stored') == get_number(workflow, 'size')
end
