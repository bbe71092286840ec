-- Create the row that makes a workflow a flow parent, in place of that of an earlier run. Returns its key.
--
-- Other clients make a parent ready when its `:dependencies` counter reaches zero, so that starts out of reach.
--@use delete_job
--@use create_job
local function open_workflow_row(base, id, name)
  local row_key = base .. 'job:' .. id
  delete_job(row_key)
  redis.call('DEL', row_key .. ':result')
  create_job(row_key, 0, 'awaiting_children', '', nil, { priority = 0 }, 'workflow', name)
  redis.call('SET', row_key .. ':dependencies', '100000000000000')
  return row_key
end
