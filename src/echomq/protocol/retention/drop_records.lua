-- drop_records: Drop one batch of the oldest records of a kind, if they take more than a size.
--
-- Keys:
--   base        the queue's key prefix
-- Args:
--   kind        `history`, `charts`, `workflows`, `output` or `results`
--   keep_bytes  the size that the records of this kind may keep
--   skip        0, or the value from the previous reply
-- Reply:
--   `[dropped, skip, [id, ...], task]`: call again unless nothing was dropped and `skip` is unchanged; up to 100 ids, and the task of results
--
-- A worker calls this when the records of finished jobs exceed their memory budget. The kinds are the history of
-- completed jobs, the statistics for charts, completed workflows, streamed output and stored results. `drop_failures`
-- drops dead jobs and failed workflows. The argument is a size to keep instead of an amount to free, so that several
-- workers that call at once drop no more than one would.
--
-- Some records have to stay, and `skip` counts them so that the next call starts after them. A workflow stays if it has
-- its own retention period or a failed job, and while the job that started it exists. Results stay if the queue's
-- retention policy keeps them.
--@use parse_int
--@use parse_counter
--@use format_int
--@use read_key

local base, keep, skipped = base_key, parse_int('keep_bytes', keep_bytes, 0), parse_int('skip', skip, 0)
local state_key, counter = base .. 'retention', 'dropped_' .. kind
local total = parse_counter(read_key('HGET', state_key, counter) or '0') or 0

local function report(dropped, dropped_ids, task)
  if dropped > 0 then
    redis.call('HSET', state_key, counter, format_int(total + dropped))
  end
  return { dropped, skipped, dropped_ids or {}, task or '' }
end

-- The arguments come from a `*_records` function: the current size, and a function that frees a number of bytes.
local function drop_excess(size, drop)
  if size <= keep then
    return report(0)
  end
  return report(drop(size - keep))
end

if kind == 'history' then
  --@use history_records
  return drop_excess(history_records(base))
elseif kind == 'charts' then
  --@use chart_records
  -- Forget the size of the charts that `measure_records` has cached.
  redis.call('HDEL', state_key, 'charts')
  return drop_excess(chart_records(base))
elseif kind == 'output' then
  --@use drop_output
  local job_ids
  job_ids, skipped = drop_output(base, keep, skipped)
  return report(#job_ids, job_ids)
elseif kind == 'results' and (redis.call('HGET', state_key, 'keep_results') or '') ~= '' then
  return report(0)
elseif kind == 'results' then
  --@use result_records
  return drop_excess(result_records(base))
elseif kind ~= 'workflows' then
  return redis.error_reply('ERR kind must be history, charts, workflows, output or results')
end

--@use workflow_records
--@use check_workflow_keys
--@use discard_workflow
check_workflow_keys(base)
local size, count, read_at = workflow_records(base, 'completed', 'succeeded')
local ids, freed = {}, 0
for position = skipped, math.min(skipped + 100, count) - 1 do
  if (keep > 0 and size - freed <= keep) or freed > 4194304 then
    break
  end
  local bytes, id = read_at(position)
  -- A workflow that has to stay is reported with a size of 0.
  if bytes == 0 then
    skipped = skipped + 1
  else
    ids[#ids + 1], freed = id, freed + bytes
  end
end
for _, id in ipairs(ids) do
  discard_workflow(load_workflow(base, id))
end
if #ids > 0 then
  save_workflows()
end
return report(#ids, ids)
