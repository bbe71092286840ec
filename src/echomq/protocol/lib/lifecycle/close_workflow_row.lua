-- Delete the row of a workflow that has ended, and report its state to its watchers and to its flow parent, if any.
--@use read_fields
--@use delete_job
--@use queue_name
--@use notify_watchers
local function close_workflow_row(base, id, state, now)
  local row_key = base .. 'job:' .. id
  local row = read_fields(row_key, 'watchers', 'parent', 'parent_queue')
  delete_job(row_key)
  if row.parent then
    local queue = row.parent_queue or queue_name(base)
    redis.call('RPUSH', base .. 'flow:outbox', table.concat({ queue, row.parent, id, state }, '\0'))
  end
  if row.watchers then
    notify_watchers(base, row.watchers, 'completed', id, '0', now, state)
  end
end
