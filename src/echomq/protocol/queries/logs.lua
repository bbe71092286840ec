-- logs: Read a range of a job's log.
--
-- Keys:
--   job    job row (hash)
--   logs   log lines, oldest first (list)
-- Args:
--   start  index of the first line, starting at 0
--   count  maximum lines, 1 to 1000
-- Reply:
--   `["logs", total, [line, ...]]`: `total` is the length of the log
--   `["gone"]`: the job does not exist
--   `WRONGTYPE`: a key has the wrong type
--
-- `add_log` appends these lines. The job's hash is only read to tell a missing job from an empty log.
--@use parse_limit
--@use read_row
--@use read_key

local first = parse_int('start', start, 0)
local max_count = parse_limit('count', count, 1000)
local row, row_err = read_row(job_key, 'attempts')
if row_err then
  return row_err
end
if not row.attempts then
  return { 'gone' }
end
return { 'logs', read_key('LLEN', logs_key), read_key('LRANGE', logs_key, first, first + max_count - 1) }
