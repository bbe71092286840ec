-- Make a job whose lease has ended wait at the gate `name`. `job` has the row's `attempts`, `group`, `priority` and
-- `overtaken`.
--@use add_waiting
--@use count_waiting
--@use defer_job
--@use lane_score
local function block_job(base, name, id, job, is_ordered)
  defer_job(base, id, nil, job.attempts, 'blocked', name)
  count_waiting(base, name, add_waiting(base, name, id, job, is_ordered))
  if job.group then
    redis.pcall('ZADD', base .. 'gate_lanes', lane_score(job.group), id)
  end
end
