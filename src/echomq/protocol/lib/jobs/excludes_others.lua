-- Check whether other jobs wait for any of up to 1000 running jobs: one that holds a slot at a gate, has a unique key,
-- is a node of a workflow, or belongs to a schedule that must not overlap.
--
-- Deleting such a job does not stop its code, and would let the next job start beside it.
--@use read_fields
--@use try_read
local function excludes_others(base, ids)
  for _, id in ipairs(ids) do
    local job = read_fields(base .. 'job:' .. id, 'gate', 'unique', 'parent_queue', 'parent_policy', 'schedule')
    -- A running holder has the score 0. Workflows create their jobs with the policy 'id', which ignores failures.
    local is_admitted = job.gate and try_read('ZSCORE', base .. 'gate:holders:' .. job.gate, id) == '0'
    local is_workflow_node = job.parent_queue and job.parent_policy == 'id'
    local skips_ticks = job.schedule and try_read('HGET', base .. 'schedules:' .. job.schedule, 'overlap') == 'skip'
    if is_admitted or job.unique or is_workflow_node or skips_ticks then
      return true
    end
  end
  -- An operator can also limit a task at run time. Rows do not name those gates, so look for the jobs in each of them.
  for task in string.gmatch(#ids > 0 and try_read('HGET', base .. 'meta', 'ruled_tasks') or '', '%S+') do
    for _, score in ipairs(try_read('ZMSCORE', base .. 'gate:holders:' .. task, unpack(ids)) or {}) do
      if score == '0' then
        return true
      end
    end
  end
  return false
end
