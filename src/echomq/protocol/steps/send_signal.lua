-- send_signal: Store a signal in a job's journal, and make the job ready if it is waiting for it.
--
-- Keys:
--   job       job row (hash)
--   schedule  scheduled jobs by due time (zset)
--   base      the queue's key prefix
-- Args:
--   id        job id
--   name      signal name
--   digest    identifies the value among those sent under this name
--   value     the signal's value
-- Reply:
--   `["sent"]`: stored
--   `["sent", signals]`: stored, but the job is waiting for these other signals, each after a line feed
--   `["duplicate"]`: the job already has a signal with this name and digest
--   `["full"]`: the job's signals would exceed their limit
--   `["locked"]`: the job is being moved to another queue
--   `["gone"]`: the job does not exist
--   `WRONGTYPE`: a key has the wrong type
--@use read_row
--@use plan_record
--@use load_destination
--@use make_ready
--@use now_ms
--@use flush_lanes
--@use read_wait

local call, key = redis.call, name .. ' ' .. digest
local job, row_err = read_row(job_key, 'attempts', 'group', 'state', 'wait', 'signal:' .. key)
if row_err then
  return row_err
elseif not job.attempts then
  return { 'gone' }
elseif job['signal:' .. key] then
  return { 'duplicate' }
elseif job.state == 'moving' then
  return { 'locked' }
end
local write = plan_record(job_key, 'signal', key, 'signal', 0, value)
if not write then
  return { 'full' }
end
local reason, detail = read_wait(job)
local awaited = reason == 'signal' and string.match(detail, '\n.*')
local is_waiting = awaited and call('ZSCORE', schedule_key, id)
local wakes = is_waiting and string.find(awaited .. '\n', '\n' .. name .. '\n', 1, true)
local group = job.group or nil
local lane = wakes and load_destination(base_key, group)

write()
if wakes then
  call('ZREM', schedule_key, id)
  make_ready(base_key, id, job_key, group, lane, now_ms())
  flush_lanes(base_key)
end
return { 'sent', is_waiting and not wakes and awaited or nil }
