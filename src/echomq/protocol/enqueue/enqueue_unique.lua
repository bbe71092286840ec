-- enqueue_unique: Add a job unless another job holds its unique key.
--
-- Keys:
--   job           job row (hash)
--   dedup         id of the job that last acquired the key (string)
--   unique        deduplication ids by the time of their next check (zset)
--   schedule      scheduled jobs by due time (zset)
--   base          the queue's key prefix
-- Args:
--   id            job id
--   payload       opaque bytes
--   max_attempts  the job's own attempt limit, or empty
--   group         lane name, or empty for the flat set
--   mode          `in` for a delay, `at` for a timestamp, or empty for a job that is ready
--   value         delay in ms, Unix time in ms, or empty
--   did           deduplication id
--   rule          hold the key until the job has `finished` or `started`; `debounce` is a variant of `started`
--   period_ms     minimum time for which the key is held, or 0
--   max_delay_ms  how long `debounce` may postpone the job in total, or empty
--   options       [priority and other options](jobs.md#options), or empty
--   [expires_at]  Unix time in ms after which the job will not start
-- Reply:
--   `1`: enqueued
--   `0`: a job with this id exists
--   `id`: the job that holds the key
--   `["full", group, backlog, limit]`: the key is free, but a backlog is at its limit
--   `EMQKIND`: an id does not start with JOB
--   `WRONGTYPE`: a key has the wrong type
--
-- Producers call this for a task that must not be queued twice. Duplicates have the same deduplication id, whose key
-- `de:<did>` names the job that last acquired it. That job is the *holder* for as long as `rule` and `period_ms` say.
-- If there is no holder, the new job is created and acquires the key.
--
-- If there is a holder, no job is created, and the holder is updated instead. It gets the higher of the two priorities
-- and, until it has been claimed, the earlier due time. With `debounce`, a holder that has not started gets the new
-- payload and attempt limit. If that holder is scheduled and was never claimed, it also gets the new due time.
--
-- A holder that is being cancelled, or has expired before its next start, does not count, so the new job is created. If
-- the old job may still be running, the new job *follows* it: the new job is created as scheduled, and `promote` does
-- not make it ready while the old job runs. With `debounce`, a new job also follows a job that has started and not
-- finished.
--
-- A completion does not delete `de:<did>`, so the state of the named job decides whether the key is held. The rule of
-- the new call applies, not the rule of the named job:
--
-- - An unfinished job holds the key if it has not started, if `rule` is `finished`, or if its period has not ended. A
--   job has not started if `attempts` is 0, or if it is not active and `unstarted_claims` equals `attempts`.
-- - A job without a row holds the key until its period ends. `de:<did>:period` is `<id> <duration> <end>`.
-- - A dead or corrupt job does not hold the key. `cancel`, `remove`, `drain`, `gdrain` and `purge` release the key.
--
-- The row stores `did` in `unique`, the rule in `unique_rule`, and the number of rejected enqueues in `duplicates`.
-- `debounce_until` is the latest due time that debouncing can set. A follower has the [wait](jobs.md#waits) `follow`.
--
-- A task's `did` is the first 32 hexadecimal digits of the SHA-256 of the MessagePack array `[task, lane, key]`. `task`
-- is the `name` of its option `unique`, or else the task's name. `lane` is nil for a job without a lane. `key` is the
-- option `unique_key` as a string, or else a binary form of the arguments that is specific to Python. With encryption,
-- `did` is hashed as `serialization/encryption.py` describes, and may be two names joined by `+`. The key is then held
-- if either name is held, and a new job acquires both names.
--@use format_delay
--@use now_ms
--@use due_time
--@use format_int
--@use parse_counter
--@use load_wake_length
--@use wake_if_earliest
--@use count_enqueue_keys
--@use create_job
--@use find_holder
--@use can_expire
--@use hasten_holder
--@use raise_priority
--@use set_wait
--@use wait_gate
--@use read_key

local call, base, now = redis.call, base_key, now_ms()
if rule ~= 'finished' and rule ~= 'started' and rule ~= 'debounce' then
  return redis.error_reply('ERR rule must be finished, started or debounce')
end
local due = mode .. value ~= '' and due_time(mode, value)
local period = parse_int('period_ms', period_ms, 0, 1e12)
local deadline = max_delay_ms ~= '' and now + parse_int('max_delay_ms', max_delay_ms, 0, 1e12)
local expiry = expires_at and expires_at ~= '' and format_int(parse_int('expires_at', expires_at, 0))
-- Usually the id is new and the queue has no backlog limit, which one command confirms.
local needs_checks = count_enqueue_keys(base, job_key) > 0
local reply, leftover_count, job_options = check_new_job(job_key, id, max_attempts, options, base, needs_checks)
if reply then
  return reply
end
read_key('GET', dedup_key) -- type check
read_key('ZCARD', unique_key) -- type check
read_key('ZCARD', schedule_key) -- type check
local wake_length = load_wake_length(base)

-- Find the holder, and decide whether it counts. `is_fresh` means that it has not started.
local holder, is_fresh = find_holder(base, did, rule)
local holder_key, replaces = holder and base .. 'job:' .. holder, rule == 'debounce' and is_fresh
local holder_row = holder
  and read_fields(
    holder_key,
    'attempts',
    'state',
    'wait',
    'cancel',
    'expires_at',
    'started',
    'no_expiry',
    'undo',
    'duplicates',
    'debounce_until',
    'priority',
    'group'
  )
local predecessor
if holder then
  local is_active, reason, detail = holder_row.state == 'active', read_wait(holder_row)
  local is_running = is_active and holder_row.started == holder_row.attempts
  local has_expired = can_expire(holder_row) and (parse_counter(holder_row.expires_at or '') or math.huge) <= now
  -- `replaces` means that the holder would get the new payload. A job that a schedule has created may still wait for a
  -- worker to run its enqueue hooks. Such a holder does not count, because the hooks would overwrite the new payload.
  if holder_row.cancel or (replaces and reason == 'hooks' and holder_row.state == 'scheduled') then
    holder, predecessor = nil, holder
  elseif has_expired and not (replaces or is_running) then
    -- An expired holder that has been claimed may still start, so the new job follows it. If the holder itself follows
    -- a job, whose id is `detail`, the new job follows that job instead.
    holder, predecessor = nil, is_active and holder or reason == 'follow' and detail
  end
end
if holder then
  if holder_row.attempts then -- A completed job has no row, but holds the key until its period ends.
    call('HSET', holder_key, 'duplicates', format_int((parse_counter(holder_row.duplicates or '') or 0) + 1))
    raise_priority(base, holder, holder_row, job_options.priority)
  end
  if replaces then
    call('HSET', holder_key, 'payload', payload)
    if job_options.tags then
      --@use index_tags
      index_tags(base, holder, job_options.tags)
    end
    if job_options.max_attempts then
      call('HSET', holder_key, 'max_attempts', job_options.max_attempts)
    else
      call('HDEL', holder_key, 'max_attempts')
    end
    if expiry then
      call('HSET', holder_key, 'expires_at', expiry)
    else
      call('HDEL', holder_key, 'expires_at')
    end
    -- A job that was claimed, or that its task's limit has blocked, has had its delay and keeps its place.
    local old_due = holder_row.attempts == '0' and not wait_gate(holder_row) and call('ZSCORE', schedule_key, holder)
    if old_due then
      local new_due = math.min(due or now, parse_counter(holder_row.debounce_until or '') or math.huge)
      call('ZADD', schedule_key, format_int(new_due), holder)
      if mode ~= 'at' then -- `rewind_times` needs the duration if the clock goes back.
        call('HSET', holder_key, 'delays', format_delay(math.max(new_due - now, 0), new_due))
      end
      if new_due < tonumber(old_due) then
        wake_if_earliest(schedule_key, base .. 'wake', wake_length, holder)
      end
    end
  else
    hasten_holder(base, holder, due or now)
  end
  return holder
end

--@use acquire_key
--@use load_destination
--@use make_ready
--@use flush_lanes

-- The key is free, so create the job. `predecessor` is the job that it has to follow, if any.
predecessor = predecessor or rule == 'debounce' and find_holder(base, did, 'finished')
if predecessor then
  due = due or now -- Schedule it, because only `promote` checks whether the predecessor still runs.
end
local lane_name = group ~= '' and group or nil
local lane = not due and load_destination(base, lane_name)
if needs_checks then
  --@use check_backlog
  local rejection = check_backlog(base, group)
  if rejection then
    return rejection
  end
end

if due then
  due = math.min(due, deadline or due)
  call('ZADD', schedule_key, format_int(due), id)
  create_job(job_key, leftover_count, 'scheduled', payload, lane_name, job_options)
  if mode ~= 'at' then
    call('HSET', job_key, 'delays', format_delay(math.max(due - now, 0), due))
  end
  wake_if_earliest(schedule_key, base .. 'wake', wake_length, id)
else
  create_job(job_key, leftover_count, 'pending', payload, lane_name, job_options)
  make_ready(base, id, job_key, lane_name, lane)
  flush_lanes(base)
end
if deadline then
  call('HSET', job_key, 'debounce_until', format_int(deadline))
end
if expiry then
  call('HSET', job_key, 'expires_at', expiry)
end
if predecessor then
  local attempts = '0'
  set_wait(job_key, attempts, 'follow', predecessor)
end
acquire_key(base, did, rule, period, id, now, due or now)
return 1
