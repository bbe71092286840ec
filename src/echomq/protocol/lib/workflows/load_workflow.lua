-- load_workflow reads a workflow's state and counts from its hash, and caches them. save_workflows writes the changes.
--
-- Returns nil if there is no such workflow, and raises if its key is corrupt, so load it before the first write. Other
-- fields are read on demand through get_field, and written through set_field. See docs/protocol/workflows.md.
--@use read_fields
--@use parse_counter
--@use call_in_chunks
local loaded_workflows, workflows_by_id = {}, {}
-- `token` is the submission id, and `size` the number of nodes. The last five count the nodes with a job by state.
local workflow_header = { 'state', 'token', 'size', 'depth', 'waiting', 'enqueued', 'completed', 'failed', 'cancelled' }

local function load_workflow(base, id)
  if not workflows_by_id[id] then
    local key = base .. 'workflow:' .. id
    local fields, corruption = read_fields(key, unpack(workflow_header))
    if corruption then
      error({ err = corruption })
    elseif not fields.state then
      return nil
    end
    local workflow = { base = base, id = id, key = key, fields = fields, changed = {}, nodes = {}, stack = {}, top = 0 }
    workflows_by_id[id], loaded_workflows[#loaded_workflows + 1] = workflow, workflow
  end
  return workflows_by_id[id]
end

-- Return a field, or false if it is missing.
local function get_field(workflow, name)
  if workflow.fields[name] == nil then
    workflow.fields[name] = redis.call('HGET', workflow.key, name)
  end
  return workflow.fields[name]
end

local function get_number(workflow, name)
  local value = get_field(workflow, name)
  return type(value) == 'number' and value or value and parse_counter(value) or 0
end

-- Set a field, or delete it if `value` is false.
local function set_field(workflow, name, value)
  workflow.fields[name], workflow.changed[name] = value, true
end

-- A script only advances a workflow by a bounded amount, so what remains to do is a stack of (kind, node index,
-- offset). `notify 3 0` tells the first dependent of node 3 that it has finished. New items are in memory, and saved
-- ones in the fields `w<n>`, up to `depth`. An index is a string, because it is mostly used in field names and
-- formatting is slow.
local function push_work(workflow, kind, index, offset)
  local stack, top = workflow.stack, workflow.top + 3
  stack[top - 2] = kind
  stack[top - 1] = index
  stack[top] = offset or 0
  workflow.top = top
end

local function has_work(workflow)
  return workflow.top > 0 or get_number(workflow, 'depth') > 0
end

local function pop_work(workflow)
  local stack, top = workflow.stack, workflow.top
  if top > 0 then
    workflow.top = top - 3
    return stack[top - 2], stack[top - 1], stack[top]
  end
  local depth = get_number(workflow, 'depth')
  local kind, index, offset = string.match(get_field(workflow, 'w' .. depth) or '', '^(%l+) (%-?%d+) (%d+)$')
  set_field(workflow, 'w' .. depth, false)
  set_field(workflow, 'depth', depth - 1)
  return kind, index, tonumber(offset)
end

-- Replace all work by a pass over the nodes, from the last to the first.
local function start_pass(workflow, kind)
  workflow.top = 0
  set_field(workflow, 'depth', 0)
  push_work(workflow, kind, tostring(get_number(workflow, 'size') - 1))
end

local function save_workflow(workflow)
  local busy_key, depth = workflow.base .. 'workflows:busy', get_number(workflow, 'depth')
  if workflow.is_freed then -- The workflow was deleted, and the fields of all its nodes are gone.
    redis.call('ZREM', busy_key, workflow.id)
    redis.call('DEL', workflow.key)
    return
  end
  for top = 3, workflow.top, 3 do
    depth = depth + 1
    set_field(workflow, 'w' .. depth, table.concat(workflow.stack, ' ', top - 2, top))
    set_field(workflow, 'depth', depth)
  end
  local fields, written, count, deleted = workflow.fields, {}, 0, {}
  for name in pairs(workflow.changed) do
    if fields[name] then
      written[count + 1] = name
      written[count + 2] = fields[name]
      count = count + 2
    else
      deleted[#deleted + 1] = name
    end
  end
  call_in_chunks('HDEL', workflow.key, deleted)
  call_in_chunks('HSET', workflow.key, written)
  -- A repeated call may have written nothing so far, and ZADD is only allowed at maxmemory after another write.
  if depth <= 0 or count == 0 then
    redis.call('ZREM', busy_key, workflow.id)
  end
  if depth > 0 then
    redis.call('ZADD', busy_key, 0, workflow.id)
  end
end

local function save_workflows()
  for _, workflow in ipairs(loaded_workflows) do
    save_workflow(workflow)
  end
end
