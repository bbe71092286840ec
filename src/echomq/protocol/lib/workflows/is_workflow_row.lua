-- Return whether a job row stands for a running workflow. `row` has `state` and `workflow`.
local function is_workflow_row(row)
  return row.workflow and row.state == 'awaiting_children'
end
