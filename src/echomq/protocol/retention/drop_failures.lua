-- drop_failures: Drop dead jobs and failed workflows in the given order, while they take more than a size.
--
-- Keys:
--   base         the queue's key prefix
-- Args:
--   keep_bytes   the size that dead jobs and failed workflows may keep; 0 drops every given one that may be dropped
--   {failed_at}  the time from `list_failures`; whatever has failed again since then stays
--   {set}        `dead` or `workflows`
--   {id}         job or workflow id
-- Reply:
--   `[examined, [[set, id, label], ...]]`: continue after the examined ones until there are none; a label is the payload of a dropped job or the name of a workflow
--
-- A worker calls this when the records of finished jobs exceed their memory budget. It gets the candidates from
-- `list_failures`, and passes the earliest failures first. The argument is a size to keep instead of an amount to free,
-- so that several workers that call at once drop no more than one would.
--
-- A call examines up to 100 candidates, and stops after freeing about 4 MiB. It examines none if the queue's retention
-- policy says how long to keep failures.
--@use parse_int
--@use parse_counter
--@use format_int
--@use read_fields
--@use read_failed_period
--@use droppable_since
--@use dead_records
--@use workflow_records
--@use check_workflow_keys
--@use discard_workflow
--@use discard_job
--@use read_key

local base, keep = base_key, parse_int('keep_bytes', keep_bytes, 0)
read_key('ZCARD', base .. 'dead') -- type check
check_workflow_keys(base)
local total = parse_counter(read_key('HGET', base .. 'retention', 'dropped_dead') or '0') or 0
if read_failed_period(base) then
  return { 0, {} }
end

-- The last argument counts only the workflows that may be dropped as failures.
local size = dead_records(base)
  + workflow_records(base, 'failed', 'failed')
  + workflow_records(base, 'cancelled', 'failed')
local examined, freed, dropped = 0, 0, {}
for i = more_args_at, #ARGV, more_args_width do
  if (keep > 0 and size - freed <= keep) or freed > 4194304 or examined == 100 then
    break
  end
  local set, id = ARGV[i + 1], ARGV[i + 2]
  -- Skip a candidate that must stay (nil), or that has failed again since the caller listed it.
  local is_droppable = (droppable_since(base, set, id) or math.huge) <= (tonumber(ARGV[i]) or -1)
  if is_droppable and set == 'workflows' then
    local workflow = load_workflow(base, id)
    freed = freed + workflow_bytes(base, id)
    dropped[#dropped + 1] = { set, id, get_field(workflow, 'name') or '' }
    discard_workflow(workflow)
  elseif is_droppable and redis.call('ZREM', base .. 'dead', id) == 1 then
    freed = freed + dead_job_bytes(base, id)
    dropped[#dropped + 1] = { 'dead', id, read_fields(base .. 'job:' .. id, 'payload').payload or '' }
    discard_job(base, id, { reason = 'removed' })
  end
  examined = examined + 1
end
if #dropped > 0 then
  save_workflows()
  redis.call('HSET', base .. 'retention', 'dropped_dead', format_int(total + #dropped))
end
return { examined, dropped }
