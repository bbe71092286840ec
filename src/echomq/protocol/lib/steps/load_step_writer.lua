-- A *durable step* is a part of a task whose outcome is stored in the job's hash, so that a later attempt can skip it.
-- `save_step` and `start_child` call this to check that a worker may store a step. The rules are those of `complete`:
-- the fencing token is current, and the job is active or is ready again after an expired lease. A task that outlives
-- its attempt therefore cannot write.
--
-- `after` is empty, or `<kind> <name>` of the last step whose outcome the attempt has stored. If a failover has lost
-- that record, no later step may be stored: the later step may depend on a result that the next attempt computes
-- differently.
--
-- Returns nil and the reply that rejects the call, or else a function begin_write(kind, is_progress). Call that
-- function after validating and before any other write. It starts with a deletion, so the script also works at
-- maxmemory. If the step is progress, the function has three more effects:
--
--   - Earlier attempts no longer count against the job's attempt limit. `unspent` holds their number.
--   - Earlier crashes are forgotten. So are the pauses that the job has caused, unless the step is a checkpoint.
--   - If the step stands for work, unlike a sleep or a wait, the job can no longer expire and be left half done.
--@use load_attempt
--@use set_wait
--@use read_key
local WORK_KINDS = { result = true, cursor = true, keys = true, workflow = true }

local function load_step_writer(base, active_key, id, token, after)
  local job_key = base .. 'job:' .. id
  local after_kind, after_name = string.match(after or '', '^(%l*) ?(.*)$')
  local after_field = 'step:' .. after_name
  local job, status, rejection = load_attempt(job_key, token, 'group', 'unspent', 'no_expiry', after_field)
  if not job then
    return nil, status == 'broken' and rejection or { status }
  end
  if not read_key('ZSCORE', active_key, id) then
    local ready_key = job.group and base .. 'g:' .. job.group .. ':pending' or base .. 'pending'
    if not read_key('ZSCORE', ready_key, id) then
      return nil, { 'stale' }
    end
  end
  if (after or '') ~= '' and string.match(job[after_field] or '', '^%d+ (%l+) ') ~= after_kind then
    return nil, { 'missing' }
  end
  return function(kind, is_progress)
    set_wait(job_key) -- Clears the reason why the job last waited.
    if is_progress and job.attempts ~= '1' then
      --@use parse_counter
      --@use format_int
      local earlier_attempts = (parse_counter(job.attempts) or 1) - 1
      -- Never lower `unspent`. A job that has begun to undo its steps was given all its attempts back, and a late write
      -- must not take them away.
      if earlier_attempts > (parse_counter(job.unspent or '0') or 0) then
        redis.call('HSET', job_key, 'unspent', format_int(earlier_attempts))
      end
    end
    if is_progress and kind == 'checkpoint' then
      redis.call('HDEL', job_key, 'crashes', 'known_crashes')
    elseif is_progress then
      redis.call('HDEL', job_key, 'crashes', 'known_crashes', 'rate_limits')
    end
    if is_progress and WORK_KINDS[kind] and not job.no_expiry then
      redis.call('HSET', job_key, 'no_expiry', '1')
    end
  end
end
