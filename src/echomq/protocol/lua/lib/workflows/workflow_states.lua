-- The changes of a workflow's state. Call check_workflow_keys before the first write, and save_workflows at the end.
--@use load_workflow
--@use now_ms
--@use delete_job
local function check_workflow_keys(base)
  redis.call('ZCARD', base .. 'workflows') -- type check
  redis.call('ZCARD', base .. 'workflows:due') -- type check
  redis.call('ZCARD', base .. 'workflows:busy') -- type check
end

local function set_workflow_state(workflow, state)
  local index_key = workflow.base .. 'workflows'
  -- ZREM first: it is allowed at maxmemory, and so is every write after the first.
  redis.call('ZREM', index_key, workflow.fields.state .. ':' .. workflow.id)
  if state ~= 'deleted' then
    redis.call('ZADD', index_key, 0, state .. ':' .. workflow.id)
  end
  set_field(workflow, 'state', state)
end

-- A check visits every step, so larger workflows are checked less often.
local function schedule_check(workflow)
  local due = now_ms() + 30000 + 2 * get_number(workflow, 'size')
  redis.call('ZADD', workflow.base .. 'workflows:due', due, workflow.id)
end

-- Return whether a job has the id of a workflow that is not running. Also validates the keys of the row.
local function is_row_taken(workflow)
  local row_key = workflow.base .. 'job:' .. workflow.id
  redis.call('GET', row_key .. ':dependencies') -- type check
  return redis.call('HEXISTS', row_key, 'attempts') == 1
end

-- Mark a workflow as running and create its row, which makes it a flow parent. Returns the key of the row.
--
-- Other clients release a parent when its `:dependencies` counter reaches zero, so that starts out of reach.
local function open_workflow(workflow)
  local row_key = workflow.base .. 'job:' .. workflow.id
  set_workflow_state(workflow, 'running')
  set_field(workflow, 'finished_at', false)
  delete_job(row_key)
  redis.call('DEL', row_key .. ':result')
  redis.call('HSET', row_key, 'state', 'awaiting_children', 'attempts', '0', 'payload', '', 'workflow',
    get_field(workflow, 'name') or '')
  redis.call('SET', row_key .. ':dependencies', '100000000000000')
  schedule_check(workflow)
  return row_key
end

local function is_fully_staged(workflow, token)
  return workflow.fields.state == 'staged' and workflow.fields.token == token
    and get_number(workflow, 'staged') == get_number(workflow, 'size')
end

-- Commit a fully staged workflow. The next pump releases its roots. Returns the key of its row.
local function start_workflow(workflow)
  local row_key = open_workflow(workflow)
  set_field(workflow, 'created_at', now_ms())
  push_work(workflow, 'notify', -1)
  return row_key
end

-- Request the cancellation of a running workflow. The pump cancels its steps.
local function stop_workflow(workflow, reason)
  if not get_field(workflow, 'reason') then
    redis.call('HDEL', workflow.key, 'reason') -- allowed at maxmemory
    set_field(workflow, 'reason', reason)
    start_pass(workflow, 'cancel')
  end
end

-- Delete a workflow that is not running. Deleting a large hash would block the server, so the pump empties it first.
local function discard_workflow(workflow)
  local was_committed = workflow.fields.state ~= 'staged'
  set_workflow_state(workflow, 'deleted')
  redis.call('ZREM', workflow.base .. 'workflows:due', workflow.id)
  if was_committed then
    redis.call('DEL', workflow.base .. 'job:' .. workflow.id .. ':result')
  end
  workflow.is_freed = get_number(workflow, 'size') <= 100
  start_pass(workflow, 'free')
end
