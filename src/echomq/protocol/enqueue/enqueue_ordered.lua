-- enqueue_ordered: Add a job, and put it at the end of the line of its gate.
--
-- Keys:
--   job           job row (hash)
--   line          the gate's unfinished jobs in the order of their arrival (zset)
--   gates         gate names by the time of their next check (zset)
--   schedule      scheduled jobs by due time (zset)
--   base          the queue's key prefix
-- Args:
--   id            job id
--   payload       opaque bytes
--   max_attempts  the job's own attempt limit, or empty
--   group         lane name, or empty for the flat set
--   mode          `in` for a delay, `at` for a timestamp, or empty for a job that is ready
--   value         delay in ms, Unix time in ms, or empty
--   options       [priority and other options](jobs.md#options), or empty
--   gate          gate name
-- Reply:
--   `1`: enqueued
--   `0`: a job with this id exists
--   `["full", group, backlog, limit]`: the backlog of that lane, or of the queue if it is empty, is at its limit
--   `EMQKIND`: an id does not start with JOB
--   `WRONGTYPE`: a key has the wrong type
--
-- The job is pending or scheduled like any other. The line only takes effect when a worker calls `admit`.
--@use now_ms
--@use due_time
--@use create_job
--@use or_raise
--@use load_wake_length
--@use load_destination
--@use make_ready
--@use wake_if_earliest
--@use join_line
--@use idle_score
--@use flush_lanes

local call, base, lane_name = redis.call, base_key, group ~= '' and group or nil
local due = mode .. value ~= '' and due_time(mode, value)
local reply, fields, job_options, may_be_limited = check_new_job(job_key, id, max_attempts, options, base .. 'backlog')
if reply then
  return reply
end
call('ZCARD', line_key) -- type check
call('ZCARD', schedule_key) -- type check
local is_listed, wake_length = call('ZSCORE', gates_key, gate), or_raise(load_wake_length(base))
local lane = not due and load_destination(base, lane_name)
if may_be_limited then
  --@use check_backlog
  local rejection = check_backlog(base, group)
  if rejection then
    return rejection
  end
end

join_line(line_key, id, true)
create_job(job_key, fields, 'scheduled', payload, lane_name, job_options)
call('HSET', job_key, 'gate', gate)
if not is_listed then
  call('ZADD', gates_key, format_int(idle_score(now_ms())), gate)
end
if due then
  call('ZADD', schedule_key, format_int(due), id)
  wake_if_earliest(schedule_key, base .. 'wake', wake_length, id)
else
  make_ready(base, id, job_key, lane_name, lane)
  flush_lanes(base)
end
return 1
