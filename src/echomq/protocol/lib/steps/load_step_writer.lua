-- Check that an attempt may store a step. Returns begin_write, or nil and the reply that rejects the call. It is fenced
-- like `complete`, so a handler that outlives its attempt cannot write.
--
-- `after` is empty, or `<kind> <name>` of the last step whose outcome the attempt has stored. If a failover has undone
-- that record, no later step may be stored: it may depend on a result that a replay would compute differently.
--
-- Call begin_write(kind, is_progress) after validating and before any other write: it is allowed at maxmemory. If the
-- step is progress, the earlier attempts no longer count against the job's limit (`unspent` holds their number). Its
-- crashes are then forgotten too, unless the step is a checkpoint, which a job could change forever.
--
-- Progress that stands for work, unlike a sleep or a wait, also ends the job's expiry, so that it is not left half done.
--@use load_attempt
--@use set_wait
--@use read_step_kind
--@use read_key
local WORK_KINDS = { result = true, cursor = true, keys = true, workflow = true }

local function load_step_writer(base, active_key, id, token, after)
  local job_key = base .. 'job:' .. id
  local job, status, rejection = load_attempt(job_key, token, 'group', 'unspent')
  if not job then
    return nil, status == 'broken' and rejection or { status }
  end
  local ready_key = job.group and base .. 'g:' .. job.group .. ':pending' or base .. 'pending'
  if not read_key('ZSCORE', active_key, id) and not read_key('ZSCORE', ready_key, id) then
    return nil, { 'stale' }
  end
  if after and after ~= '' then
    local kind, name = string.match(after, '^(%l*) ?(.*)$')
    if read_step_kind(job_key, name) ~= kind then
      return nil, { 'missing' }
    end
  end
  return function(kind, is_progress)
    set_wait(job_key) -- Clears the reason why the job last waited.
    if is_progress and job.attempts ~= '1' then
      --@use parse_counter
      --@use format_int
      local earlier_attempts = (parse_counter(job.attempts) or 1) - 1
      -- A late write must not take back the attempts that the job's undos were given.
      if earlier_attempts > (parse_counter(job.unspent or '0') or 0) then
        redis.call('HSET', job_key, 'unspent', format_int(earlier_attempts))
      end
    end
    if is_progress and kind ~= 'checkpoint' then
      redis.call('HDEL', job_key, 'crashes', 'known_crashes', 'rate_limits')
    end
    if is_progress and WORK_KINDS[kind] then
      redis.call('HSET', job_key, 'no_expiry', 1)
    end
  end
end
