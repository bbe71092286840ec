-- A workflow is uploaded in parts, as a draft. start_workflow starts it once all its nodes are stored. The next pump
-- enqueues the nodes without dependencies, which are stored as the dependents of the index -1.
--@use load_workflow
--@use now_ms
--@use open_workflow
local function start_workflow(workflow)
  open_workflow(workflow)
  set_field(workflow, 'created_at', now_ms())
  push_work(workflow, 'notify', '-1')
end

local function is_complete_draft(workflow, submission_id)
  return workflow.fields.state == 'draft'
    and workflow.fields.token == submission_id
    and get_number(workflow, 'stored') == get_number(workflow, 'size')
end
