-- Return the kind of a job's durable step, such as 'result' or 'sleep', or nil if the job has stored no such step. The
-- step is the field `step:<name>` of the job's hash, which begins with `<number> <kind> `.
local function read_step_kind(job_key, name)
  return string.match(redis.call('HGET', job_key, 'step:' .. name) or '', '^%d+ (%l+) ')
end
