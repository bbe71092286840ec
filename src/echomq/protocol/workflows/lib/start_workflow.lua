-- Commit a fully staged workflow. The next pump releases its roots. Returns the key of its row.
--@use load_workflow
--@use now_ms
--@use open_workflow
local function start_workflow(workflow)
  local row_key = open_workflow(workflow)
  set_field(workflow, 'created_at', now_ms())
  push_work(workflow, 'notify', '-1')
  return row_key
end

local function is_fully_staged(workflow, token)
  return workflow.fields.state == 'staged' and workflow.fields.token == token
    and get_number(workflow, 'staged') == get_number(workflow, 'size')
end
