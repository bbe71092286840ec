-- Return the kind of a step's record, such as 'result' or 'sleep', or nil if the job has no such step.
local function read_step_kind(job_key, name)
  return string.match(redis.call('HGET', job_key, 'step:' .. name) or '', '^%d+ (%l+) ')
end
