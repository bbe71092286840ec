-- complete_recorded: Like `complete_many`, and record the completed jobs in the history.
--
-- Keys:
--   active           active jobs by lease deadline (zset)
--   base             the queue's key prefix
-- Args:
--   receipt_ttl_ms   how long to keep receipts for jobs without a stored result, or 0 to write none
--   max_jobs         maximum number of jobs in the history
--   max_bytes        maximum size of the history
--   max_age_ms       how long to keep this batch
--   records          the details of all jobs, stored as one value; empty to leave the history unchanged
--   {id}             job id
--   {token}          fencing token from the claim
--   {result_ttl_ms}  how long to store the result; empty or 0 stores none
--   {result}         the job's result
-- Reply:
--   `[status, ...]`: as for `complete_many`
--
-- A worker calls this to acknowledge up to 1000 successful attempts. A completion deletes the job's row, so this script
-- leaves two kinds of record. The *history* is a bounded list of recently completed jobs, for operators. A *receipt* is
-- a short-lived note that lets `get_result` still confirm the completion of a job that stores no result.
--
-- The history only lists the jobs that this call has completed. An error while writing the history or a receipt does
-- not affect the completions. If the queue's `retention_policy` has limits for the history, they replace the caller's.
--@use parse_int
--@use complete_jobs

local receipt_ttl = parse_int('receipt_ttl_ms', receipt_ttl_ms, 0)
local job_limit, byte_limit = parse_int('max_jobs', max_jobs, 1), parse_int('max_bytes', max_bytes, 1)
local max_age = parse_int('max_age_ms', max_age_ms, 1)

local replies, completed, without_result, limits =
  complete_jobs('complete_recorded', base_key, active_key, more_args_at)
if #completed > 0 and #without_result > 0 and receipt_ttl > 0 then
  --@use add_receipts
  add_receipts(base_key, without_result, receipt_ttl)
end
if #completed > 0 and records ~= '' then
  if limits then
    --@use parse_history_limits
    local jobs, bytes, age = parse_history_limits(limits)
    job_limit, byte_limit, max_age = jobs or job_limit, bytes or byte_limit, age or max_age
  end
  --@use append_history
  append_history(base_key, completed, records, job_limit, byte_limit, max_age)
end
return replies
