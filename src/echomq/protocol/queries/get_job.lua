-- get_job: Read all fields of a job.
--
-- Keys:
--   job  job row (hash)
-- Reply:
--   `[field, value, ...]`: empty if the job does not exist
--   `WRONGTYPE`: the row is not a hash
--@use is_wrong_type
--@use corrupt_row_error

local fields = redis.pcall('HGETALL', job_key)
if fields.err and is_wrong_type(fields) then
  return corrupt_row_error(string.match(job_key, '.*job:(.*)$'))
end
return fields
