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
-- A workflow is a graph of jobs (*nodes*), and `size` is the number of nodes. `output` is opaque bytes from the
-- submission, `failed_step` is the index of a failed node, and `reason` is set by a cancellation. The six counts are
-- the waiting, enqueued, completed, failed, skipped and cancelled nodes that have a job.
--
-- A workflow that is still being uploaded (`draft`), or whose memory is being freed (`deleted`), counts as missing.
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
