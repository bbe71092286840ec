-- enqueue_flow: Add up to 1000 jobs of a flow atomically, each parent before its children.
--
-- Keys:
--   pending         ready jobs without a lane (zset)
--   base            the queue's key prefix
-- Args:
--   {id}            job id
--   {payload}       opaque bytes
--   {max_attempts}  the job's own attempt limit, or empty
--   {group}         lane name, or empty for the flat set
--   {children}      the number of its children in all queues; a job with children waits for them
--   {parent}        the parent's id, or empty
--   {parent_queue}  the parent's queue, or empty for this one
--   {policy}        `id` if the parent ignores this job's failure, or `fp` if the parent then fails too
--   {options}       [priority and other options](jobs.md#options), or empty
-- Reply:
--   `[status, ...]`: per job, 1 if added or 0 if not
--   `EMQKIND`: an id does not start with JOB
--   `WRONGTYPE`: a key has the wrong type
--
-- A job is not added if it exists or has a stored result, or if its parent is in this queue and is not waiting for it.
-- If such a job will never report to the parent, because it has finished or belongs to another parent, its outcome is
-- appended to the *flow outbox*, the list of outcomes that `pump` passes on to parents.
--@use parse_int
--@use is_late_copy
--@use create_job
--@use load_destination
--@use make_ready
--@use queue_name
--@use flush_lanes
--@use read_fields
--@use read_key

local call, base = redis.call, base_key
if (#ARGV - more_args_at + 1) / more_args_width > 1000 then
  return redis.error_reply('ERR enqueue_flow takes at most 1000 jobs')
end
local replies, added, new_jobs, outcomes = {}, {}, {}, {}
local has_resent_ids = call('EXISTS', base .. 'resent') == 1 -- Whether a producer has lately repeated an enqueue.

-- Return whether the parent is new, or is still waiting for the outcome of this child.
local function is_expected(id, parent)
  if added[parent] then
    return true
  end
  local key = base .. 'job:' .. parent
  return call('HGET', key, 'state') == 'awaiting_children'
    and call('HEXISTS', key .. ':processed', id) == 0
    and call('HEXISTS', key .. ':unsuccessful', id) == 0
end

-- Decide what to add, without writing. A `rejection` of 0 means that the job already exists. `leftover_count` is the
-- number of fields in an incomplete row under its id, which create_job deletes.
for pos = more_args_at, #ARGV, more_args_width do
  local id, payload, max_attempts, group, children, parent, parent_queue, policy, options = unpack(ARGV, pos, pos + 8)
  local key = base .. 'job:' .. id
  local rejection, leftover_count, job_options = check_new_job(key, id, max_attempts, options)
  if rejection and rejection ~= 0 then
    return rejection
  end
  children, policy = parse_int('children', children, 0), policy == 'id' and 'id' or 'fp'
  local status = 0
  if not added[id] and (parent == '' or parent_queue ~= '' or is_expected(id, parent)) then
    local result, failure = not rejection and read_key('HGET', key .. ':result', 'result'), nil
    if rejection then
      local other = read_fields(key, 'parent', 'state', 'last_error')
      failure = other.parent ~= parent and 'the id belongs to another job'
        or other.state == 'dead' and (other.last_error or '')
    elseif not (result or (has_resent_ids and is_late_copy(base, id))) then
      if children > 0 then
        read_key('GET', key .. ':dependencies') -- type check
      end
      group = group ~= '' and group or nil
      status, added[id] = 1, true
      new_jobs[#new_jobs + 1] = {
        id = id,
        key = key,
        leftover_count = leftover_count,
        payload = payload,
        options = job_options,
        group = group,
        lane = children == 0 and load_destination(base, group),
        children = children,
        parent = parent,
        parent_queue = parent_queue,
        policy = policy,
      }
    end
    if parent ~= '' and (result or failure) then
      local queue = parent_queue ~= '' and parent_queue or queue_name(base)
      -- These are the formats of failure_entry and child_completed. The id stands in for an empty result.
      local entry = failure and { '', 'fail', queue, parent, id, policy, failure }
        or { queue, parent, id, result ~= '' and result or id }
      outcomes[#outcomes + 1] = table.concat(entry, '\0')
    end
  end
  replies[#replies + 1] = status
end
read_key('ZCARD', pending_key) -- type check
if #outcomes > 0 then
  read_key('LLEN', base .. 'flow:outbox') -- type check
  call('RPUSH', base .. 'flow:outbox', unpack(outcomes))
end

for _, job in ipairs(new_jobs) do
  local key = job.key
  -- HSET first: unlike DEL, it is rejected at maxmemory.
  call('HSET', key, 'attempts', '0')
  create_job(key, job.leftover_count, 'awaiting_children', job.payload, job.group, job.options)
  if job.parent ~= '' then
    call('HSET', key, 'parent', job.parent, 'parent_policy', job.policy)
    if job.parent_queue ~= '' then
      call('HSET', key, 'parent_queue', job.parent_queue)
    end
  end
  if job.children > 0 then
    -- Other clients leave these behind when they complete a parent.
    call('DEL', key .. ':processed', key .. ':failed', key .. ':unsuccessful')
    call('SET', key .. ':dependencies', job.children)
  else
    make_ready(base, job.id, key, job.group, job.lane) -- This replaces the state.
  end
end
flush_lanes(base)
return replies
