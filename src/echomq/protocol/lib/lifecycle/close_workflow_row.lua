-- Delete the row of a workflow that has ended, and report its state to its listeners.
--@use read_fields
--@use delete_job
--@use notify_watchers
local function close_workflow_row(base, id, state, now)
  local row_key = base .. 'job:' .. id
  local row = read_fields(row_key, 'watchers')
  delete_job(row_key)
  if row.watchers then
    notify_watchers(base, row.watchers, 'completed', id, '0', now, state)
  end
end
