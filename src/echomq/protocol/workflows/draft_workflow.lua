-- draft_workflow: Store up to 1000 nodes of a workflow that has not been committed.
--
-- Keys:
--   base            the queue's key prefix
-- Args:
--   id              workflow id
--   submission_id   identifies this submission
--   first           index of the first node in this call
--   size            number of nodes in the workflow, 1 to 999999
--   jobs            number of nodes that have a job
--   retention_ms    how long to keep the workflow after it has finished, or empty to follow the queue's policy
--   name            display name
--   output          opaque bytes that `get_workflow` returns
--   roots           indexes of the nodes without dependencies
--   {definition}    trigger, number of dependencies, job id, target queue and name, joined by NUL
--   {job}           lane, attempt limit, options, delay and payload, joined by NUL; empty for a join
--   {dependencies}  indexes of the nodes that this one depends on
--   {dependents}    indexes of the nodes that depend on this one
-- Reply:
--   `1`: stored, or already committed with this submission id
--   `0`: a workflow with this id has been committed
--   `-1`: another submission has taken over the id, or the earlier nodes are missing; start again
--   `EMQKIND`: the id does not start with JOB
--
-- A workflow is a graph. Each *node* is a job, or a *join* that only waits for other nodes. A node's *trigger* says
-- which outcomes of its dependencies let it run. A client uploads the nodes in batches with this script, and then
-- starts the workflow with `commit_workflow`.
--
-- A list of indexes has six digits for each index and no separator: `000002000010` is the nodes 2 and 10. The arguments
-- from `jobs` to `roots` are only stored if `first` is 0. `sweep_workflows` frees a workflow that is not committed
-- within an hour of its last batch.
--@use parse_int
--@use now_ms
--@use load_workflow
--@use check_workflow_keys

local STORED, DUPLICATE, START_AGAIN = 1, 0, -1

if string.sub(id, 1, 3) ~= 'JOB' then
  return redis.error_reply('EMQKIND ' .. id .. ' does not begin with JOB')
end
local total = parse_int('size', size, 1, 999999)
local from = parse_int('first', first, 0, total - 1)
parse_int('jobs', jobs, 0, total)
if retention_ms ~= '' then
  parse_int('retention_ms', retention_ms, 0, 999999999999999)
end
local count = (#ARGV - more_args_at + 1) / more_args_width
if count > 1000 or from + count > total then
  return redis.error_reply('ERR draft_workflow takes at most 1000 nodes, and no more than the size')
end
local workflow = load_workflow(base_key, id)
check_workflow_keys(base_key)
local state, is_own = workflow and workflow.fields.state, workflow and workflow.fields.token == submission_id
if state == 'deleted' then
  return START_AGAIN
elseif state and state ~= 'draft' then
  return is_own and STORED or DUPLICATE
end
-- Batches must arrive in order. An earlier batch is a resend, and a later one means that nodes are missing.
local stored = is_own and get_number(workflow, 'stored') or 0
if from ~= stored then
  return from < stored and STORED or START_AGAIN
end

local fields, used, has_always = { 'stored', from + count }, 2, false
local function add(name, value)
  fields[used + 1] = name
  fields[used + 2] = value
  used = used + 2
end
-- The workflow is one hash. Node 7 has the fields `d7` (definition), `p7` (job), `a7` (dependencies) and `e7`
-- (dependents), and `j<job id>` maps its job back to 7. `e-1` lists the roots.
for offset = 0, count - 1 do
  local pos, index = more_args_at + offset * 4, string.format('%d', from + offset)
  local job = string.match(ARGV[pos], '^%Z*%z%Z*%z(%Z*)%z%Z*%z')
  if not job then
    return redis.error_reply('ERR the definition of node ' .. index .. ' is malformed')
  end
  has_always = has_always or string.sub(ARGV[pos], 1, 7) == 'always\0'
  add('d' .. index, ARGV[pos])
  add('p' .. index, ARGV[pos + 1])
  add('a' .. index, ARGV[pos + 2])
  add('e' .. index, ARGV[pos + 3])
  if job ~= '' then
    add('j' .. job, index)
  end
end
local key = base_key .. 'workflow:' .. id
redis.call('ZADD', base_key .. 'workflows:due', now_ms() + 3600000, id)
if from == 0 then
  add('state', 'draft')
  add('token', submission_id)
  add('size', total)
  add('waiting', jobs)
  add('retention_ms', retention_ms)
  add('name', name)
  add('output', output)
  add('e-1', roots)
  if workflow then
    redis.call('HDEL', key, 'awaits_stop') -- It may be left from the draft that this one replaces.
  end
end
if has_always then
  -- An `always` node runs even after a cancellation, which therefore has to wait for the running jobs to stop.
  add('awaits_stop', 1)
end
call_in_chunks('HSET', key, fields)
return STORED
