-- pump: Pass the outcomes of finished jobs to their workflows or flow parents, and enqueue the jobs that can now run.
--
-- Keys:
--   base        the queue's key prefix
-- Args:
--   limit       maximum number of entries and of instructions, 1 to 1000; it also scales the work on workflows
--   {target}    a queue whose instructions have been delivered
--   {sequence}  the sequence number after the last delivered instruction
-- Reply:
--   `[count, more, [[target, sequence, [instruction, ...]], ...]]`: work done, 1 if more remains, what to `deliver`
--
-- A child job that ends leaves an entry in its queue's *flow outbox*, a list that workers process with this call. A
-- script can only write to one queue, so work for another is returned as numbered *instructions*. The caller passes
-- them to `deliver` on that queue and confirms them in its next call. Until then, every call returns them again.
--
-- Any number of clients can pump a queue at once. Entries that cannot be delivered move to `flow:rejected`.
--@use parse_limit

local base, max_count = base_key, parse_limit('limit', limit, 500)
local outbox_key, busy_key = base .. 'flow:outbox', base .. 'workflows:busy'
local targets_key = base .. 'workflows:targets'
if redis.call('EXISTS', outbox_key, busy_key, targets_key) == 0 then
  return { 0, 0, {} }
end

--@use parse_int
--@use now_ms
--@use check_workflow_keys
--@use load_parent
--@use child_completed
--@use child_died
--@use advance_workflow

-- Read the head of a list, in chunks because its items can be large.
local function read_head(key, max_items, max_bytes)
  local items, bytes = {}, 0
  while #items < max_items and bytes < max_bytes do
    local chunk = try_read('LRANGE', key, #items, math.min(#items + 16, max_items) - 1) or {}
    for _, item in ipairs(chunk) do
      items[#items + 1], bytes = item, bytes + #item
    end
    if #chunk < 16 then
      break
    end
  end
  return items
end

-- Delete the instructions for a queue that the caller has delivered: those numbered below `sequence`.
local function acknowledge(target, sequence)
  local list_key, first = base .. 'workflows:dispatch:' .. target, first_sequence(base, target)
  local count = math.min(sequence - first, try_read('LLEN', list_key) or 0)
  if count > 0 then
    redis.call('LTRIM', list_key, count, -1)
    redis.call('HSET', base .. 'workflows:sent', target, format_int(first + count))
  end
end

-- A workflow has to last as long as its dead job, so tell its queue how long this one keeps failures. The field
-- `:failures` lists these queues, so that `retention_policy` can tell them about a change.
local function announce_policy(queue, now)
  local key, period = base .. 'workflows:sent', try_read('HGET', base .. 'retention', 'failed_ms')
  local queues = redis.call('HGET', key, ':failures') or ' '
  if #queues + #queue < 65536 and not string.find(queues, ' ' .. queue .. ' ', 1, true) then
    redis.call('HSET', key, ':failures', queues .. queue .. ' ')
  end
  if period then
    send_instruction(base, queue, 'policy\0' .. period, now)
  end
end

-- Returns false if the entry is malformed or its parent is corrupt.
local function deliver_entry(entry, now)
  local is_success = string.byte(entry) ~= 0
  local queue, parent_id, id, policy, value_at
  if is_success then
    queue, parent_id, id, value_at = string.match(entry, '^(%Z*)%z(%Z*)%z(%Z*)%z()')
  else
    queue, parent_id, id, policy, value_at = string.match(entry, '^%zfail%z(%Z*)%z(%Z*)%z(%Z*)%z(%Z*)%z()')
  end
  if not queue then
    return false
  end
  if queue ~= queue_name(base) then
    if not is_success then
      announce_policy(queue, now)
    end
    send_instruction(base, queue, 'report\0' .. entry, now)
    return true
  end
  local value = string.sub(entry, value_at)
  local workflow, corruption = load_workflow(base, parent_id)
  local state, parent = workflow and workflow.fields.state, nil
  if state and state ~= 'draft' then
    if state ~= 'deleted' then
      record_outcome(workflow, id, is_success, value, policy == 'ic')
    end
    return true
  end
  if not corruption then
    parent, corruption = load_parent(base, parent_id)
  end
  if corruption then
    return false
  elseif parent and is_success then
    child_completed(base, parent, id, value)
  elseif parent then
    child_died(base, parent, id, (policy == 'id' or policy == 'ic') and 'id' or 'fp', value, now)
  end
  return true
end

if #ARGV - more_args_at >= 2000 then
  return redis.error_reply('ERR pump takes at most 1000 targets')
end
for pos = more_args_at + 1, #ARGV, 2 do
  parse_int('sequence', ARGV[pos], 0)
end
check_workflow_keys(base)
check_instruction_keys(base)
redis.call('ZCARD', targets_key) -- type check
redis.call('HLEN', base .. 'workflows:sent') -- type check
redis.call('LLEN', base .. 'flow:rejected') -- type check
local now, entries = now_ms(), read_head(outbox_key, max_count, 4194304)

-- LTRIM first: it is allowed at maxmemory, and so is every write after the first.
redis.call('LTRIM', outbox_key, #entries, -1)
for pos = more_args_at, #ARGV, 2 do
  acknowledge(ARGV[pos], tonumber(ARGV[pos + 1]))
end
for _, entry in ipairs(entries) do
  if not deliver_entry(entry, now) then
    reject_entry(base, entry)
  end
end
-- Also load the workflows that have work left from earlier calls. load_workflow adds them to `loaded_workflows`.
for _, id in ipairs(redis.call('ZRANGE', busy_key, 0, math.ceil(max_count / 10) - 1)) do
  if not load_workflow(base, id) then
    redis.call('ZREM', busy_key, id)
  end
end
-- Each workflow gets a share, so that a large one does not hold up the others.
local count, share = #entries, math.max(math.floor(2 * max_count / math.max(#loaded_workflows, 1)), 4)
for _, workflow in ipairs(loaded_workflows) do
  count = count + advance_workflow(workflow, share, now)
end
save_workflows()
flush_instructions(base)

local batches, targets = {}, redis.call('ZRANGE', targets_key, 0, 999)
for _, target in ipairs(targets) do
  local instructions =
    read_head(base .. 'workflows:dispatch:' .. target, math.ceil(max_count / #targets), math.floor(4194304 / #targets))
  if #instructions == 0 then
    redis.call('ZREM', targets_key, target)
  else
    batches[#batches + 1] = { target, format_int(first_sequence(base, target)), instructions }
  end
end
return { count, math.min(redis.call('EXISTS', outbox_key, busy_key), 1), batches }
