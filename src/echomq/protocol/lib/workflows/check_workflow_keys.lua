-- Fail the script if one of the sorted sets that all workflows of a queue share has the wrong type. A script cannot
-- roll back, so every script that changes workflows calls this before its first write.
--@use read_key
local function check_workflow_keys(base)
  read_key('ZCARD', base .. 'workflows') -- type check
  read_key('ZCARD', base .. 'workflows:due') -- type check
  read_key('ZCARD', base .. 'workflows:busy') -- type check
end
