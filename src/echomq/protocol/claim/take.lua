-- take: Lease jobs from the lanes and the flat set, which share worker time by their weights.
--
-- Keys:
--   ring       lanes that can start a job, in turn order (list)
--   pending    ready jobs without a lane (zset)
--   active     active jobs by lease deadline (zset)
--   meta       queue settings (hash)
--   wake       wake-ups, on which idle workers block (list)
--   dead       dead jobs (zset)
--   base       the queue's key prefix
-- Args:
--   lease_ms      lease duration from now
--   size          maximum jobs, 1 to 1000, or 0 to only send `reports`
--   [wakeups]     the wake-up the caller received, `beat` after a timeout, or empty
--   [timekeeper]  unique name of the calling worker, or empty
--   [park_ms]     longest the caller is willing to park, 1 to 3600000 (default 1000)
--   [prefetch]    1 if the jobs may wait in the worker. Until `mark_started`, a lease expiry is then not counted.
--   [claim_id]    a new random [name for this claim](jobs.md#claim-ids) of up to 16 bytes, or empty
--   [reports]     [worker time](claiming.md#reports) of up to 1000 lanes, each as a line `correction_ms run_ms group`
-- Reply:
--   `[status, more, due, wait_ms, [corrupt ids], [[id, payload, token, group], ...]]`: group is empty for the flat set
--   `["paused"]`: the queue is paused
--   `WRONGTYPE`: a key has the wrong type
--
-- This is how workers fetch jobs. One that gets none *parks*: it blocks on `wake` until a transition pushes a
-- *wake-up*, which is the number of workers to wake. Nothing is pushed when a delayed job becomes due, so one parked
-- worker, the *timekeeper*, gets a `wait_ms` that ends at that time. The key `watch` holds its name.
--
-- The status is "taken", "empty" or "full" (a limit or timed pause of the whole queue allows no job). If `more` is 1,
-- more jobs can be claimed. If `due` is 1, run maintenance. Otherwise the caller may park for `wait_ms`.
--
-- While operators have paused or limited tasks, their names follow the jobs, separated by spaces. See `admit`.
-- While lanes compete, that string is followed by a list of the milliseconds that were charged for each job.
--@use parse_int
--@use parse_limit
--@use now_ms
--@use try_read
--@use load_lane_limits
--@use plan_parking

local call, base = redis.call, base_key
local lease = parse_int('lease_ms', lease_ms, 1)
reports = reports ~= '' and reports
local max_count = reports and size == '0' and 0 or parse_limit('size', size, 1)
local max_park_ms = park_ms and park_ms ~= '' and parse_int('park_ms', park_ms, 1, 3600000) or 1000
local timekeeper_name = timekeeper and timekeeper ~= '' and timekeeper or nil
if timekeeper_name and (#timekeeper_name > 64 or not string.find(timekeeper_name, '^[!-~]*$')) then
  return redis.error_reply('ERR timekeeper must be 1 to 64 printable ASCII characters without spaces')
elseif claim_id and #claim_id > 16 then
  return redis.error_reply('ERR claim_id must have at most 16 bytes')
end

-- Work out how many jobs may be claimed. docs/protocol/claiming.md describes the full algorithm.
local paused, max_active, rate, paused_until, ruled_tasks =
  unpack(call('HMGET', meta_key, 'paused', 'concurrency', 'rate', 'paused_until', 'ruled_tasks'))
if paused then
  return { 'paused' }
end
local now, free_slots, throttle = now_ms(), math.huge, nil
if max_active then
  --@use parse_counter
  local concurrency = parse_counter(max_active) or 0
  free_slots = concurrency >= 1 and concurrency - call('ZCARD', active_key) or free_slots
end
if rate or paused_until then
  --@use load_queue_throttle
  throttle = load_queue_throttle(base, rate, paused_until, now)
  free_slots = throttle and math.min(free_slots, throttle.left) or free_slots
end
local capacity = math.min(max_count, free_slots)

-- Read the front of the flat set and of the ring, with one entry to spare, which tells whether more are waiting.
-- One EXISTS counts every key that could matter, and each one that is found is subtracted. If none is left, the queue
-- is plain: it has no wake-ups, lane settings, scheduled jobs or timekeeper to read.
local unread_keys = call('EXISTS', pending_key, ring_key, wake_key,
  base .. 'share', base .. 'fresh_next', base .. 'throttled', base .. 'glimit', base .. 'gweight', base .. 'paused',
  base .. 'schedule', base .. 'schedules', base .. 'repeat', base .. 'watch')
local ids = capacity > 0 and unread_keys > 0 and call('ZRANGE', pending_key, '0', capacity) or {}
unread_keys = unread_keys - (ids[1] and 1 or 0)
local has_history = unread_keys > (ids[1] and 0 or 1) and call('EXISTS', base .. 'share', base .. 'fresh_next') > 0
local groups = capacity > 0 and unread_keys > 0 and call('LRANGE', ring_key, '0', has_history and '0' or capacity) or {}
unread_keys = unread_keys - (groups[1] and 1 or 0)
if unread_keys == 1 and not (ids[1] or groups[1]) then -- The only key was not the ring after all.
  has_history = call('EXISTS', base .. 'share', base .. 'fresh_next') > 0
end
local has_share = has_history and call('EXISTS', base .. 'share') == 1
local is_plain = unread_keys == (has_share and 1 or 0)

local may_have_wakeups, reopened = false, nil
if not is_plain then
  --@use or_raise
  may_have_wakeups = or_raise(try_read('LLEN', wake_key)) > 0
  if capacity > 0 then
    --@use plan_reopen
    reopened = plan_reopen(base, now)
  end
end

-- Choose the jobs. A planner only reads, and returns a function `commit` that writes. plan_any_jobs handles every
-- queue. The other two are faster, but only apply if the choice does not depend on earlier calls, and may return nil.
local jobs, has_backlog, commit, corrupt, charges
local is_simple = not (has_history or reopened and reopened[1])
if capacity <= 0 and not (reports and has_share) then
  jobs = {}
elseif is_simple and not groups[1] then
  --@use plan_flat
  jobs, has_backlog, commit = plan_flat(base, pending_key, ids, capacity)
elseif is_simple and not ids[1] and #groups <= capacity then
  --@use plan_all_lanes
  jobs, has_backlog, commit = plan_all_lanes(base, ring_key, groups, capacity, is_plain)
end
if not jobs then
  --@use plan_any_jobs
  jobs, has_backlog, commit, corrupt, charges =
    plan_any_jobs(base, math.max(capacity, 0), reopened or {}, reports, is_plain, has_share)
  may_have_wakeups = true -- Its cleanup can push some.
  ruled_tasks = ruled_tasks or charges and ''
end

-- Find how long the caller may park, if it is going to. This reads, so it has to precede the writes.
local has_room = #jobs < free_slots
local due, wait_ms, watch_until, watch, due_ms, watching = 0, 0, nil, nil, nil, nil
if #jobs < max_count and not (has_room and has_backlog) then
  due_ms = find_next_due(base, active_key, jobs[1] and now + lease, now, is_plain)
  watching = timekeeper_name and not is_plain and call('GET', base .. 'watch')
  due, wait_ms, watch_until, watch = plan_parking(watching, due_ms, timekeeper_name, now, max_park_ms)
else
  call('ZCARD', active_key) -- type check
end

-- Write. The first command is ZREM, LPOP or DEL, which are allowed at maxmemory, and so is every write after the first.
local count_lane_jobs
if commit then
  has_backlog, count_lane_jobs = commit()
end
if max_count == 0 then
  return { 'full', 0, 0, 0, {}, {} }
elseif jobs[1] then
  --@use lease_jobs
  lease_jobs(base, active_key, jobs, now + lease, prefetch == '1', claim_id ~= '' and claim_id)
end
if throttle then
  throttle.spend(#jobs)
  throttle.save()
end

-- If jobs are left, wake other workers for them.
local status = capacity <= 0 and 'full' or jobs[1] and 'taken' or 'empty'
if has_room and has_backlog then
  if reopened and reopened[1] and jobs[1] then
    wakeups = 'beat' -- No wake-up has counted the jobs of these lanes, so the whole backlog must be estimated.
  end
  if wakeups and wakeups ~= '' then
    --@use forward_wakeups
    forward_wakeups(base, wakeups, #jobs, count_lane_jobs)
  end
  return { status, 1, 0, 0, corrupt or {}, jobs, ruled_tasks or nil, charges }
end

-- Otherwise no worker needs to wake before a limit next admits a job. Lanes only matter if the queue has capacity.
local opening_ms = math.huge
if throttle and throttle.left == 0 then
  opening_ms = call('EXISTS', pending_key, ring_key, base .. 'throttled') > 0 and throttle.opens_at() or opening_ms
elseif lane_limits and has_room then
  opening_ms = tonumber(call('ZRANGE', base .. 'throttled', 0, 0, 'WITHSCORES')[2] or 'inf')
end
if due_ms and opening_ms < due_ms then
  due, wait_ms, watch_until, watch = plan_parking(watching, opening_ms, timekeeper_name, now, max_park_ms)
end
if may_have_wakeups or watch then
  call('DEL', wake_key) -- If nothing was claimed, this is the first write, which lets the SET succeed at maxmemory.
end
if watch then
  call('SET', base .. 'watch', watch, 'PXAT', watch_until + 1000)
elseif #jobs == max_count and opening_ms <= now + max_park_ms then
  call('LPUSH', wake_key, '1') -- The caller will not park, so another worker must watch.
end
return { status, 0, due, wait_ms, corrupt or {}, jobs, ruled_tasks or nil, charges }
