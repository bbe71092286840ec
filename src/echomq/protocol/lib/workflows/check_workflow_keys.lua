-- Validate the keys that all workflows of a queue share. Call this before the first write.
local function check_workflow_keys(base)
  redis.call('ZCARD', base .. 'workflows') -- type check
  redis.call('ZCARD', base .. 'workflows:due') -- type check
  redis.call('ZCARD', base .. 'workflows:busy') -- type check
end
