-- await_workflow: End an attempt without counting it, and hold the job until a workflow on this shard has ended.
--
-- Keys:
--   job         job row (hash)
--   active      active jobs by lease deadline (zset)
--   base        the queue's key prefix
-- Args:
--   id          job id
--   token       fencing token from the claim
--   step        the name of the step that waits
--   workflow    workflow id
--   submission  the token that the workflow was drafted with, or empty if the job has awaited it before
-- Reply:
--   `1`: the job is awaiting children, or is ready because there is nothing to wait for
--   `EMQSTALE job gone`: the job does not exist
--   `EMQSTALE`: the caller does not hold the job
--   `WRONGTYPE`: a key has the wrong type
--
-- A draft workflow is committed and recorded as the step, unless the job has been asked to cancel or its journal is
-- full. The row's `awaited` field holds this attempt's token minus `unstarted_claims`, and the workflow's id. Retrying
-- the dead job resets that number to 0.
--@use load_attempt
--@use stale_error
--@use or_raise
--@use parse_counter
--@use bad_counter_message
--@use load_destination
--@use load_concurrency
--@use end_lease
--@use make_ready
--@use load_workflow
--@use check_workflow_keys
--@use start_workflow
--@use plan_record
--@use flush_lanes
--@use defer_job

local call, base = redis.call, base_key
local job, _, rejection = load_attempt(job_key, token, 'group', 'unspent', 'cancel', 'awaited', 'unstarted_claims')
if not job then
  return rejection
end
local last_attempt = string.match(job.awaited or '', '^[^ ]*')
local attempts, unstarted_claims = parse_counter(token), parse_counter(job.unstarted_claims or '0')
local attempt = attempts and unstarted_claims and string.format('%.0f', attempts - unstarted_claims) or token
if last_attempt == attempt then
  return stale_error()
end
local group, uncounted = job.group or nil, parse_counter(job.unspent or '0')
if not uncounted then
  return redis.error_reply(bad_counter_message(job_key, 'unspent'))
end
local lane = load_destination(base, group)
or_raise(nil, load_concurrency(base, active_key))
check_workflow_keys(base)
local child, child_key = or_raise(load_workflow(base, workflow)), base .. 'job:' .. workflow
call('HLEN', job_key .. ':processed') -- type check
call('HLEN', job_key .. ':unsuccessful') -- type check
call('GET', job_key .. ':dependencies') -- type check
call('GET', child_key .. ':dependencies') -- type check
local has_row = call('HEXISTS', child_key, 'attempts') == 1
local record_step = plan_record(job_key, 'step', step, 'workflow', 0, workflow)
local is_new = child and not has_row and record_step and is_complete_draft(child, submission)
local is_running = child and has_row and child.fields.state == 'running' and get_field(child, 'parent') == id

-- end_lease only writes if it finds the job, so it is both the last check and the first write.
if not end_lease(active_key, base, id, group, lane) then
  return stale_error()
end
if job.cancel or not (is_new or is_running) then
  make_ready(base, id, job_key, group, lane)
else
  if is_new then
    start_workflow(child)
    set_field(child, 'parent', id)
    save_workflows()
    record_step()
  end
  -- A retry gives the workflow a new row, and makes it report again.
  call('HSET', child_key, 'parent', id, 'parent_policy', 'id')
  call('HDEL', job_key .. ':processed', workflow)
  call('HDEL', job_key .. ':unsuccessful', workflow)
  call('SET', job_key .. ':dependencies', 1)
  defer_job(base, id, nil, token, 'workflow', workflow)
end
call('HSET', job_key, 'unspent', uncounted + 1, 'awaited', attempt .. ' ' .. workflow)
flush_lanes(base)
return 1
