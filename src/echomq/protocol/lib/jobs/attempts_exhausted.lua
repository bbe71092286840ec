-- Decide whether a job whose attempt has failed, or whose lease has expired, has no attempts left.
--
-- `attempts`, `unspent` and `row_limit` (`max_attempts`) are fields of the job's hash. `attempts` counts every claim,
-- and `unspent` the claims that do not count against the limit, such as those that a worker returned without running
-- the job. `row_limit` overrides the caller's `attempt_limit`. With neither, attempts are unlimited.
--
-- Returns a boolean, or nil and an error message if one of the fields is corrupt.
--@use parse_counter
--@use bad_counter_message
local function attempts_exhausted(job_key, attempts, unspent, row_limit, attempt_limit)
  local attempt_count, uncounted = parse_counter(attempts), parse_counter(unspent or '0')
  local parsed_limit = parse_counter(row_limit or '0')
  if not attempt_count then
    return nil, bad_counter_message(job_key, 'attempts')
  elseif not uncounted then
    return nil, bad_counter_message(job_key, 'unspent')
  elseif not parsed_limit then
    return nil, bad_counter_message(job_key, 'max_attempts')
  end
  attempt_limit = row_limit and parsed_limit or attempt_limit
  return attempt_limit ~= nil and attempt_count - uncounted >= attempt_limit
end
