-- remove: Delete a job in any state, along with its stored result or tombstone.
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
--   [force]   `1` to delete a job that has outstanding undos
-- Reply:
--   `1`: removed
--   `-1`: there is no row, stored result or tombstone
--   `["changed"]`: the job has completed, or its row has another state than `state`
--   `["undo"]`: the job has outstanding undos, such as a refund, which only a worker can run
--   `EMQLOCK`: the job is locked by another client, is being moved, holds back other jobs, or has a live copy
--
-- An operator or an application calls this to delete a job without a worker's help. A completed job has no row, but may
-- have a stored result. A cancelled job may have a *tombstone*, a short-lived record of the cancellation. Corrupt and
-- partial rows are deleted too. If the job has a flow parent, the parent treats the job as failed.
--
-- Deleting a running job does not stop its code. The deletion is therefore refused if it would let another job start
-- too early, for example under a concurrency limit or with the same unique key. It is also refused for a dead job that
-- was run again as a *copy*, while that copy exists, because applications signal the copy through the original's id.
--@use read_fields
--@use try_read
--@use flush_lanes
--@use unlist_job
--@use discard_job
--@use queue_base
--@use is_locked
--@use now_ms
--@use changes
--@use is_moving_job
--@use find_last_copy
--@use read_key

local call = redis.call
local result_key = job_key .. ':result'
local job = read_fields(job_key, 'group', 'lock', 'state', 'payload', 'moved_to', 'rerun_as', 'undo')
local leased_until = read_key('ZSCORE', active_key, id)
local owns_dedup
if did ~= '' then
  owns_dedup = read_key('GET', dedup_key) == id
end
local has_row = job.state or call('EXISTS', job_key) == 1
local present = has_row or call('EXISTS', result_key) == 1
if state and state ~= '' and present and (job.state and job.state ~= state or not has_row) then
  return { 'changed' }
end

local function leased()
  return leased_until and tonumber(leased_until) > now_ms()
end

local base = queue_base(job_key, id)
if is_moving_job(job) then
  return redis.error_reply('EMQLOCK ' .. id .. ' is being moved')
elseif find_last_copy(base, job) then
  return redis.error_reply('EMQLOCK ' .. id .. ' passes signals on to its copy')
elseif has_row and is_locked(job_key, job.lock, leased) then
  return redis.error_reply('EMQLOCK a worker holds ' .. id)
elseif job.undo and force ~= '1' then
  return { 'undo' }
end
-- The job's lane only changes if the job is running or waits in that lane.
local waits_in_lane = job.group and try_read('ZSCORE', base .. 'g:' .. job.group .. ':pending', id)
local group = (leased_until or waits_in_lane) and job.group
local lane
if group then
  --@use load_lane
  lane = load_lane(base, group)
end
if leased_until then
  --@use load_concurrency
  --@use excludes_others
  load_concurrency(base, active_key)
  -- `changes.capacity` is only set if the queue has a concurrency limit.
  local has_slot = job.state and (changes.capacity or (lane and (lane.limit or lane.default_limit)))
  if leased() and (has_slot or excludes_others(base, { id })) then
    return redis.error_reply('EMQLOCK ' .. id .. ' is running and holds back other jobs; cancel it instead')
  end
end
read_key('ZCARD', pending_key) -- type check
read_key('ZCARD', dead_key) -- type check

-- Remove the id from the sets even if the job has no row.
unlist_job(base, id, group)
call('ZREM', dead_key, id)
if leased_until then
  --@use end_lease
  end_lease(active_key, base, id, group, lane)
end
flush_lanes(base)
if not present then
  --@use delete_tombstone
  -- Only a tombstone can be left, and that matches the state `dead`.
  return (not state or state == '' or state == 'dead') and delete_tombstone(base, id) and 1 or -1
end
if owns_dedup then
  call('DEL', dedup_key)
end
discard_job(base, id, { reason = 'removed', payload = job.payload })
if call('EXISTS', result_key, base .. 'cancelled:' .. id) > 0 then -- A job that has a row rarely has either.
  --@use delete_tombstone
  call('DEL', result_key)
  delete_tombstone(base, id)
end
return 1
