-- drop_records: Drop one batch of the oldest records of a kind, if they take more than a size.
--
-- Keys:
--   base        the queue's key prefix
-- Args:
--   kind        `history`, `charts`, `workflows`, `output`, `results` or `dead`
--   keep_bytes  the size to keep; unlike an amount to free, several callers can ask for it at once
--   skip        0, or the value from the previous reply
-- Reply:
--   `[dropped, skip]`: call again unless nothing was dropped and `skip` is unchanged
--
-- Workers call this when the data of finished jobs exceeds its memory budget. Some records are still needed, and `skip`
-- counts them so that the next call starts after them. A workflow stays while the job that started it exists. A dead
-- job stays if it blocks the later jobs of an ordered limit, has steps left to undo, is being moved, or has durable
-- steps that a retry of its workflow would otherwise repeat.
--@use parse_int
--@use try_read
--@use format_int

local base, keep, skipped = base_key, parse_int('keep_bytes', keep_bytes, 0), parse_int('skip', skip, 0)

-- The arguments come from a `*_records` function: the current size, and a function that frees a number of bytes.
local function drop_excess(size, drop)
  return { size > keep and drop(size - keep) or 0, skipped }
end

-- Choose the ids to drop among `count` records that total `size` bytes. `read_at` returns the size and id of one.
local function select_oldest(is_needed, size, count, read_at)
  local ids, read = {}, 0
  for position = skipped, math.min(skipped + 100, count) - 1 do
    if (keep > 0 and size <= keep) or read > 4194304 then
      break
    end
    local bytes, id = read_at(position)
    read = read + bytes
    if is_needed(id) then
      skipped = skipped + 1
    else
      ids[#ids + 1], size = id, size - bytes
    end
  end
  return ids
end

if kind == 'history' then
  --@use history_records
  return drop_excess(history_records(base))
elseif kind == 'charts' then
  --@use chart_records
  redis.call('HDEL', base .. 'retention', 'charts')
  return drop_excess(chart_records(base))
elseif kind == 'output' then
  --@use drop_output
  return drop_output(base, keep, skipped)
elseif kind == 'results' then
  --@use result_records
  return drop_excess(result_records(base))
elseif kind == 'workflows' then
  --@use workflow_records
  --@use check_workflow_keys
  --@use discard_workflow
  check_workflow_keys(base)
  local ids = select_oldest(function(id)
    local workflow = load_workflow(base, id)
    local parent = workflow and get_field(workflow, 'parent')
    return not workflow or (parent and try_read('HEXISTS', base .. 'job:' .. parent, 'attempts') == 1)
  end, workflow_records(base))
  for _, id in ipairs(ids) do
    discard_workflow(load_workflow(base, id))
  end
  save_workflows()
  return { #ids, skipped }
elseif kind ~= 'dead' then
  return redis.error_reply('ERR kind must be history, charts, workflows, output, results or dead')
end

--@use dead_records
--@use read_fields
--@use discard_job
--@use parse_counter
redis.call('ZCARD', base .. 'dead') -- type check
local dropped = parse_counter(redis.call('HGET', base .. 'retention', 'dropped_dead') or '0') or 0
local ids = select_oldest(function(id)
  local job = read_fields(base .. 'job:' .. id, 'state', 'gate', 'parent', 'steps', 'undo', 'moved_to')
  return (job.state and job.state ~= 'dead') or (job.parent and job.steps) or job.undo or job.moved_to
    or (job.gate and try_read('ZSCORE', base .. 'gate:line:' .. job.gate, id))
end, dead_records(base))
if #ids > 0 then
  redis.call('ZREM', base .. 'dead', unpack(ids))
  for _, id in ipairs(ids) do
    discard_job(base, id, { reason = 'removed' })
  end
  redis.call('HSET', base .. 'retention', 'dropped_dead', format_int(dropped + #ids))
end
return { #ids, skipped }
