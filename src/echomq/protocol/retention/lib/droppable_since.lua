-- Return when a member of `dead` or of `workflows` (the `set`) failed, or nil if it must not be dropped to free memory.
--
-- A dead job stays if it blocks the later jobs of an ordered limit, has steps left to undo, is being moved, has a live
-- copy, or has durable steps that a retry of its workflow would otherwise repeat.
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
    return workflow and get_number(workflow, 'finished_at')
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
  return job.died_at and parse_counter(job.died_at) or minted_at(id)
end
