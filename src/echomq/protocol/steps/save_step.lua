-- save_step: Add a step to the job's journal, or replace it.
--
-- Keys:
--   active  active jobs by lease deadline (zset)
--   job     job row (hash)
--   base    the queue's key prefix
-- Args:
--   id      job id
--   token   fencing token from the claim
--   name    step name
--   kind    the [kind of record](steps.md#records)
--   mode    `in` for a delay, `at` for a timestamp
--   value   when a sleep or a wait ends: a delay in ms, or Unix time in ms
--   data    the record's value, such as a result
-- Reply:
--   `["saved", record]`: the stored record, without its value
--   `["saved"]`: a checkpoint was stored
--   `["full"]`: the journal or the checkpoint would exceed its limit
--   `["stale"]`: the caller does not hold the job
--   `["gone"]`: the job does not exist
--   `WRONGTYPE`: the row is not a hash
--
-- Fenced like `complete`, so a handler that outlives its attempt cannot write. Works at maxmemory, because the step's
-- side effect has already happened. A step is progress, so it clears `crashes`. A checkpoint does not.
--@use load_attempt
--@use due_time
--@use plan_record
--@use set_wait

local job, status, rejection = load_attempt(job_key, token, 'group')
if not job then
  return status == 'broken' and rejection or { status }
end
local group = job.group
if not redis.call('ZSCORE', active_key, id)
  and not redis.call('ZSCORE', group and base_key .. 'g:' .. group .. ':pending' or base_key .. 'pending', id) then
  return { 'stale' }
end
local due_ms, write, record = due_time(mode, value), nil, nil
if kind ~= 'checkpoint' then
  write, record = plan_record(job_key, 'step', name, kind, due_ms, data)
elseif #data <= 65536 then
  write = function()
    redis.call('HSET', job_key, 'checkpoint', data)
  end
end
if not write then
  return { 'full' }
end

-- Clear first: it is allowed at maxmemory, and so is every write after the first.
set_wait(job_key)
if record then
  redis.call('HDEL', job_key, 'crashes')
end
write()
return { 'saved', record }
