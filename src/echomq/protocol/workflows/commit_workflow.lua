-- commit_workflow: Start a workflow whose nodes have all been drafted.
--
-- Keys:
--   base      the queue's key prefix
-- Args:
--   id             workflow id
--   submission_id  the id that the nodes were drafted with
--   [reason]       cancel the workflow at once, with this reason of at most 8192 bytes
-- Reply:
--   `1`: committed, by this call or by an earlier one with this submission id
--   `0`: another workflow or a job has this id
--   `-1`: the nodes are not all drafted with this submission id; start again
--
-- A workflow is a graph of jobs (*nodes*), and a large one takes several `draft_workflow` calls to upload. The client
-- calls this last, so that the workflow starts either whole or not at all. The submission id, stored as `token`, tells
-- this client's upload from another with the same workflow id.
--
-- Workers advance workflows with the script `pump`, whose next call enqueues the nodes that have no dependencies.
--@use load_workflow
--@use check_workflow_keys
--@use is_row_taken
--@use start_workflow
--@use stop_workflow

if reason and #reason > 8192 then -- Leaves room to encrypt the 4096 bytes that clients allow.
  return redis.error_reply('ERR the reason has ' .. #reason .. ' bytes and the limit is 8192')
end
local workflow = load_workflow(base_key, id)
check_workflow_keys(base_key)
if not workflow or workflow.fields.state == 'deleted' then
  return -1
elseif workflow.fields.state ~= 'draft' then
  return workflow.fields.token == submission_id and 1 or 0
elseif not is_complete_draft(workflow, submission_id) then
  return -1
elseif is_row_taken(workflow) then
  return 0
end
start_workflow(workflow)
if reason then
  stop_workflow(workflow, reason)
end
save_workflows()
return 1
