-- cancel_workflow: Stop enqueuing the nodes of a running workflow, and have the pump cancel its jobs.
--
-- Keys:
--   base    the queue's key prefix
-- Args:
--   id      workflow id
--   reason  at most 8192 bytes
-- Reply:
--   `1`: the workflow is being cancelled
--   `0`: the workflow does not exist or is not running
--
-- A workflow is a graph of jobs (*nodes*). This call only records the request. Workers advance workflows with the
-- script `pump`, and its next calls cancel the nodes in batches.
--
-- A clean-up node, which has the trigger `always`, still runs once the jobs that it depends on have stopped.
--@use load_workflow
--@use check_workflow_keys
--@use stop_workflow

if #reason > 8192 then -- Leaves room to encrypt the 4096 bytes that clients allow.
  return redis.error_reply('ERR the reason has ' .. #reason .. ' bytes and the limit is 8192')
end
local workflow = load_workflow(base_key, id)
check_workflow_keys(base_key)
if not workflow or workflow.fields.state ~= 'running' then
  return 0
end
stop_workflow(workflow, reason)
save_workflows()
return 1
