-- remove: Delete a job in any state, along with its stored result.
--
-- Keys:
--   job       job row (hash)
--   pending   ready jobs without a lane (zset)
--   active    active jobs by lease deadline (zset)
--   schedule  scheduled jobs by due time (zset)
--   dead      dead jobs (zset)
--   dedup     deduplication key, deleted if it holds this job id (string)
-- Args:
--   id        job id
--   did       deduplication id, or empty
--   [state]   the state that the job must be in, or empty for any
-- Reply:
--   `1`: removed
--   `-1`: there is no row and no stored result
--   `["changed"]`: the job has completed, or its row has another state than `state`
--   `EMQLOCK`: another client has locked the job
--
-- Also deletes corrupt and partial rows. The lane's bookkeeping is updated as far as its keys are valid. A flow
-- parent treats the job as failed.
--@use is_wrong_type
--@use queue_base
--@use load_lane
--@use adjust_in_flight
--@use remove_from_ready
--@use is_locked
--@use now_ms
--@use child_lost
--@use release_key_and_gates
--@use abandon_workflow
--@use delete_job
--@use add_discard
--@use notify_watchers
--@use load_concurrency
--@use flush_lanes

local call, pcall = redis.call, redis.pcall
local result_key = job_key .. ':result'
local row = pcall('HMGET', job_key, 'group', 'lock', 'watchers', 'attempts', 'state', 'payload')
local corrupt = row.err and is_wrong_type(row)
local leased_until = call('ZSCORE', active_key, id)
local owns_dedup
if did ~= '' then
  owns_dedup = call('GET', dedup_key) == id
end
local present = call('EXISTS', job_key, result_key) > 0
if state and state ~= '' and present and (row[5] and row[5] ~= state or call('EXISTS', job_key) == 0) then
  return { 'changed' }
end

local function leased()
  return leased_until and tonumber(leased_until) > now_ms()
end

if call('EXISTS', job_key) == 1 and is_locked(job_key, not corrupt and row[2], leased) then
  return redis.error_reply('EMQLOCK a worker holds ' .. id)
end
local base = queue_base(job_key, id)
local group = not corrupt and row[1] or nil
local lane
if group then
  lane = load_lane(base, group)
end
load_concurrency(base, active_key)
call('ZCARD', pending_key) -- type check
call('ZCARD', schedule_key) -- type check
call('ZCARD', dead_key) -- type check

-- This also removes ghosts. ZREM comes first because it is allowed at maxmemory.
call('ZREM', active_key, id)
call('ZREM', pending_key, id)
call('ZREM', schedule_key, id)
call('ZREM', dead_key, id)
if leased_until then
  changes.ended = 1
end
if lane then
  remove_from_ready(base, id, group, lane)
  if leased_until then
    adjust_in_flight(lane, -1)
  end
end
flush_lanes(base)
if not present then
  return -1
end
if owns_dedup then
  call('DEL', dedup_key)
end
child_lost(base, job_key, id, 'removed')
release_key_and_gates(base, id)
abandon_workflow(base, job_key)
delete_job(job_key)
call('DEL', result_key)
if corrupt or (row[4] and row[5] ~= 'dead') then
  add_discard(base, id, 'removed', '', row[6])
end
if not corrupt and row[4] and row[3] then
  notify_watchers(base, row[3], 'removed', id)
end
return 1
