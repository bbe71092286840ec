-- erase_node: Overwrite the payload and the outcome of a workflow's node, and the reason of its cancellation.
--
-- Keys:
--   base      the queue's key prefix
-- Args:
--   workflow  workflow id
--   id        the id of the node's job
--   force     1 to do so even if the node is enqueued, or empty
-- Reply:
--   `1`: erased, or there is no such node
--   `0`: the node is enqueued, so its job or its outcome may be on the way
--
-- An operator's *erasure* removes every trace of some jobs, for example to delete personal data. A workflow keeps its
-- own copy of each job's payload and outcome, in the job's *node*, so an erasure also calls this for a job of a
-- workflow.
--
-- The node keeps its state. If the workflow enqueues the node later, the node fails. So does a node that needs the
-- erased result.
--@use erased_result
--@use read_key

local call, key = redis.call, base_key .. 'workflow:' .. workflow
-- `j<job id>` has the node's index. Node 3 has its state in `s3`, result or error in `r3` and payload in `p3`.
local index = read_key('HGET', key, 'j' .. id)
if not index then
  return 1
end
local state = string.match(call('HGET', key, 's' .. index) or '', '^%l+')
if state == 'enqueued' and force ~= '1' then
  return 0
end
-- HDEL first: it is allowed at maxmemory, and so is every write after the first.
if call('HDEL', key, 'r' .. index) == 1 then
  call('HSET', key, 'r' .. index, state == 'completed' and erased_result() or 'the job was erased')
end
call('HSET', key, 'p' .. index, 'erased')
if call('HEXISTS', key, 'reason') == 1 then
  call('HSET', key, 'reason', '')
end
return 1
