-- When memory is short, workers drop the earliest failures, with `list_failures` and `drop_failures`. Return when a
-- dead job or a failed workflow failed, or nil if it must not be dropped. `set` is `dead` or `workflows`. For a
-- workflow, the retry of one of its jobs counts as a new failure.
--
-- A dead job has to stay in these cases:
--
-- - It may be in the line of a limit that runs jobs in order (`gate`), where it holds back the later jobs.
-- - It belongs to a workflow (`parent`) and has recorded `steps`, which a retry of the workflow would otherwise repeat.
-- - It has steps left to `undo`.
-- - It is being moved to another queue.
-- - It was run again as a copy (`rerun_as`) that still exists, and that gets its signals through this job's id.
--@use droppable_workflow
--@use read_fields
--@use try_read
--@use parse_counter
--@use minted_at
--@use is_moving_job
--@use find_last_copy
local function droppable_since(base, set, id)
  if set == 'workflows' then
    local workflow = droppable_workflow(base, id, 'failed')
    return workflow and math.max(get_number(workflow, 'finished_at'), get_number(workflow, 'retried_at'))
  end
  local job =
    read_fields(base .. 'job:' .. id, 'state', 'died_at', 'gate', 'parent', 'steps', 'undo', 'moved_to', 'rerun_as')
  local may_block_line = false
  if job.gate then
    local place_in_line, corruption = try_read('ZSCORE', base .. 'gate:line:' .. job.gate, id)
    may_block_line = place_in_line or corruption
  end
  if
    (job.state and job.state ~= 'dead')
    or (job.parent and job.steps)
    or job.undo
    or is_moving_job(job)
    or find_last_copy(base, job)
    or may_block_line
  then
    return nil
  end
  -- Without a time of death, use the creation time, which is part of the id.
  return job.died_at and parse_counter(job.died_at) or minted_at(id)
end
