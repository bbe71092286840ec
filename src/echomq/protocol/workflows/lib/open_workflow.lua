-- Mark a workflow as running and create its row, which makes it a flow parent. Returns the key of the row.
--
-- Other clients make a parent ready when its `:dependencies` counter reaches zero, so that starts out of reach.
--@use load_workflow
--@use delete_job
--@use set_workflow_state
--@use schedule_check
--@use create_job
local function open_workflow(workflow)
  local row_key = workflow.base .. 'job:' .. workflow.id
  set_workflow_state(workflow, 'running')
  set_field(workflow, 'finished_at', false)
  delete_job(row_key)
  redis.call('DEL', row_key .. ':result')
  create_job(row_key, 0, 'awaiting_children', '', nil, { priority = 0 }, 'workflow',
    get_field(workflow, 'name') or '')
  redis.call('SET', row_key .. ':dependencies', '100000000000000')
  schedule_check(workflow)
  return row_key
end
