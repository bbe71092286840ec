-- complete_many: Complete up to 1000 jobs, each as in `complete`.
--
-- Keys:
--   active           active jobs by lease deadline (zset)
--   base             the queue's key prefix
-- Args:
--   {id}             job id
--   {token}          fencing token from the claim
--   {result_ttl_ms}  how long to store the result; empty or 0 stores none
--   {result}         the job's result
-- Reply:
--   `[status, ...]`: per job, "completed", "gone", "stale" or "broken" (a corrupt row or flow parent)
--
-- A corrupt job does not affect the others. A repeated id is "gone" the second time.
--@use complete_jobs

return (complete_jobs('complete_many', base_key, active_key, more_args_at))
