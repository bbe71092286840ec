-- Like load_attempt, for a script that blocks an active job without counting its attempt. The job's `uncounted` is the
-- number of such attempts so far. Returns the job, or else nil and the script's reply.
--@use bad_counter_message
--@use load_attempt
--@use parse_counter
--@use read_key
local function load_attempt_to_block(job_key, active_key, id, token, ...)
  local job, status, rejection = load_attempt(job_key, token, 'group', 'unspent', 'priority', 'cancel', 'steps', ...)
  if not job then
    return nil, status == 'broken' and rejection or { status }
  end
  if not read_key('ZSCORE', active_key, id) then
    return nil, { 'stale' }
  end
  job.uncounted = parse_counter(job.unspent or '0')
  if not job.uncounted then
    return nil, redis.error_reply(bad_counter_message(job_key, 'unspent'))
  end
  return job
end
