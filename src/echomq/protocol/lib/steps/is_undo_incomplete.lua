-- Return whether a job has begun to roll back its durable steps after a failure or cancellation, and has not finished.
--
-- `job` has two fields of the job's hash: `ending`, the error that started the rollback, and `undo`, the steps that are
-- still to be undone.
local function is_undo_incomplete(job)
  return job.ending and job.undo
end
