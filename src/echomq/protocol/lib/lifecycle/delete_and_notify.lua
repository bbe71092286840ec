-- Delete a job and its streamed output, and tell its `watchers`, the clients that wait for its result, that it is gone.
--
-- Nothing else is notified or released. That is only right if the job has moved to another queue, or if its whole queue
-- is being deleted. Otherwise use discard_job, which also handles the job's parent, unique key and limits.
--
-- `job` is optional. A caller that has already read `attempts`, `watchers`, `output_end` and `cancelled` passes them in
-- it. `output_end` is set if the job has streamed any output.
--@use read_fields
--@use delete_job
local function delete_and_notify(base, id, job)
  local job_key = base .. 'job:' .. id
  job = job or read_fields(job_key, 'attempts', 'watchers', 'output_end', 'cancelled')
  delete_job(job_key)
  if job.cancelled then
    redis.pcall('ZREM', base .. 'dead:cancelled', id)
  end
  if job.output_end then
    --@use delete_output
    delete_output(base, id)
  end
  if job.attempts and job.watchers then
    --@use notify_watchers
    notify_watchers(base, job.watchers, 'removed', id)
  end
end
