-- complete: Acknowledge a successful attempt and delete the job.
--
-- Keys:
--   active           active jobs by lease deadline (zset)
--   job              job row (hash)
-- Args:
--   id               job id
--   token            fencing token from the claim
--   base             the queue's key prefix
--   [result_ttl_ms]  how long to store the result; empty or 0 stores none
--   [result]         the job's result
--   [superseded]     1 if the attempt has failed and another job retries it
-- Reply:
--   `1`: completed
--   `0`: the job does not exist
--   `EMQSTALE`: the caller does not hold the job
--   `WRONGTYPE`: a key has the wrong type
--
-- A late completion is accepted while the reaped job is still unclaimed. A flow parent receives the result, or the job
-- id if there is none.
--@use is_wrong_type
--@use stale_error
--@use corrupt_row_error
--@use parse_int
--@use now_ms
--@use load_counter
--@use load_concurrency
--@use ack_error
--@use or_raise
--@use load_lane
--@use end_lease
--@use delete_flow_keys
--@use flush_lanes

local row = redis.pcall('HMGET', job_key, 'attempts', 'group', 'parent', 'parent_queue', 'watchers')
if row.err and is_wrong_type(row) then
  return corrupt_row_error(id)
end
local attempts, group = row[1], row[2]
if not attempts then
  return 0
end
if attempts ~= token or token == '0' then
  return stale_error()
end
local ttl_ms = 0
if result_ttl_ms and result_ttl_ms ~= '' then
  ttl_ms = parse_int('result_ttl_ms', result_ttl_ms, 0)
end
local metrics_key = base .. 'metrics:completed'
local _, corruption = load_counter(metrics_key, 'count')
corruption = corruption or load_concurrency(base, active_key)
local lane = group and or_raise(load_lane(base, group))
local parent, notify_parent
if row[3] and not corruption then
  --@use load_parent
  --@use child_completed
  parent, corruption = load_parent(base, row[3], row[4])
  notify_parent = function()
    child_completed(base, parent, id, result and result ~= '' and result or id)
  end
end
if corruption then
  return ack_error(corruption, active_key, base, id, lane)
end
-- end_lease only writes if it finds the job, so it is both the last check and the first write.
if not end_lease(active_key, base, id, group, lane) then
  return stale_error()
end
redis.call('DEL', job_key, job_key .. ':logs', job_key .. ':lock', job_key .. ':failed')
delete_flow_keys(job_key)
if ttl_ms > 0 then
  local result_key = job_key .. ':result'
  redis.call('DEL', result_key)
  redis.call('HSET', result_key, 'result', result or '', 'attempts', attempts, 'completed_at', now_ms())
  redis.call('PEXPIRE', result_key, ttl_ms)
end
redis.call('HINCRBY', metrics_key, 'count', 1)
if superseded == '1' then
  redis.pcall('HINCRBY', metrics_key, 'superseded', 1) -- It may be corrupt.
end
if parent then
  notify_parent()
end
if row[5] then
  --@use notify_watchers
  notify_watchers(base, row[5], 'completed', id, attempts, now_ms(), result or '')
end
flush_lanes(base)
return 1
