-- Delete the row of a workflow that has ended, and report its state to its watchers and to its flow parent, if any.
--@use try_read
--@use delete_job
--@use queue_name
--@use notify_watchers
local function close_workflow_row(base, id, state, now)
  local row_key = base .. 'job:' .. id
  local row = try_read('HMGET', row_key, 'watchers', 'parent', 'parent_queue') or {}
  delete_job(row_key)
  if row[2] then
    redis.call('RPUSH', base .. 'flow:outbox', table.concat({ row[3] or queue_name(base), row[2], id, state }, '\0'))
  end
  if row[1] then
    notify_watchers(base, row[1], 'completed', id, '0', now, state)
  end
end
