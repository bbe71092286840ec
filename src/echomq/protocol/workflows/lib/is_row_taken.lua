-- Return whether a job has the id of a workflow that is not running. Also validates the keys of the row.
local function is_row_taken(workflow)
  local row_key = workflow.base .. 'job:' .. workflow.id
  redis.call('GET', row_key .. ':dependencies') -- type check
  return redis.call('HEXISTS', row_key, 'attempts') == 1
end
