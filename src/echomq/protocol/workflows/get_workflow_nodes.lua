-- get_workflow_nodes: Read up to 1000 nodes of a workflow.
--
-- Keys:
--   base     the queue's key prefix
-- Args:
--   id       workflow id
--   {index}  index of a node
-- Reply:
--   `[[definition, dependencies, status, value], ...]`: the stored fields of each node; missing ones are nil
--   `[]`: the workflow does not exist
--
-- The reply stops after 4 MiB, with at least one entry; request the rest again.
--@use read_key

if #ARGV - more_args_at >= 1000 then
  return redis.error_reply('ERR get_workflow_nodes takes at most 1000 nodes')
end
local key, replies, bytes = base_key .. 'workflow:' .. id, {}, 0
local state = read_key('HGET', key, 'state')
if not state or state == 'draft' or state == 'deleted' then
  return {}
end
for pos = more_args_at, #ARGV do
  local index = ARGV[pos]
  -- These fields are the node's definition, dependencies, status, and result or error. See docs/protocol/workflows.md.
  local values = redis.call('HMGET', key, 'd' .. index, 'a' .. index, 's' .. index, 'r' .. index)
  local _, dependencies, _, value = unpack(values)
  replies[#replies + 1], bytes = values, bytes + #(dependencies or '') + #(value or '')
  if bytes > 4194304 then
    break
  end
end
return replies
