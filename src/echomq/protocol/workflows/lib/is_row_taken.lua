-- A running workflow has a job row under its own id. Before starting or retrying one, return whether a job already has
-- that id. Raises if a key of the row has the wrong type.
--@use read_key
local function is_row_taken(workflow)
  local row_key = workflow.base .. 'job:' .. workflow.id
  read_key('GET', row_key .. ':dependencies') -- type check
  return read_key('HEXISTS', row_key, 'attempts') == 1
end
