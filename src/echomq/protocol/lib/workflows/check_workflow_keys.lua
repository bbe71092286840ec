-- Validate the keys that all workflows of a queue share. Call this before the first write.
--@use read_key
local function check_workflow_keys(base)
  read_key('ZCARD', base .. 'workflows') -- type check
  read_key('ZCARD', base .. 'workflows:due') -- type check
  read_key('ZCARD', base .. 'workflows:busy') -- type check
end
