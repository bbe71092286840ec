-- get_workflow: Read the summary of a workflow.
--
-- Keys:
--   base  the queue's key prefix
-- Args:
--   id    workflow id
-- Reply:
--   `[state, name, size, output, created_at, finished_at, failed_step, reason, count, ...]`: missing fields are nil
--   `[]`: the workflow does not exist
--
-- The counts are those of the waiting, enqueued, completed, failed, skipped and cancelled nodes that have a job.
--@use read_key

local values = read_key(
  'HMGET',
  base_key .. 'workflow:' .. id,
  'state',
  'name',
  'size',
  'output',
  'created_at',
  'finished_at',
  'failed_step',
  'reason',
  'waiting',
  'enqueued',
  'completed',
  'failed',
  'skipped',
  'cancelled'
)
local state = unpack(values)
if not state or state == 'draft' or state == 'deleted' then
  return {}
end
return values
