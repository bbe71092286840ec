-- Check that an attempt may write to its job's journal. Returns a function that makes the first write, or nil and the
-- reply. It is fenced like `complete`, so a handler that outlives its attempt cannot write.
--
-- That write is allowed at maxmemory. Progress makes the earlier attempts uncounted. It also clears `crashes`, unless
-- it is a checkpoint, which a job could change forever.
--@use load_attempt
--@use parse_counter
--@use format_int
--@use set_wait
local function load_step_writer(base, active_key, id, token)
  local job_key = base .. 'job:' .. id
  local job, status, rejection = load_attempt(job_key, token, 'group', 'unspent')
  if not job then
    return nil, status == 'broken' and rejection or { status }
  end
  local ready_key = job.group and base .. 'g:' .. job.group .. ':pending' or base .. 'pending'
  if not redis.call('ZSCORE', active_key, id) and not redis.call('ZSCORE', ready_key, id) then
    return nil, { 'stale' }
  end
  return function(kind, is_progress)
    set_wait(job_key)
    local earlier = (parse_counter(token) or 1) - 1
    -- A late write must not take back the attempts that the job's undos were given.
    if is_progress and earlier > (parse_counter(job.unspent or '0') or 0) then
      redis.call('HSET', job_key, 'unspent', format_int(earlier))
    end
    if is_progress and kind ~= 'checkpoint' then
      redis.call('HDEL', job_key, 'crashes', 'known_crashes')
    end
  end
end
