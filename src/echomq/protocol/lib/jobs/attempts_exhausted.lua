-- Check whether a job has used all of its attempts. `unspent` is how many do not count against the limit.
--
-- The row's max_attempts overrides the caller's; with neither, attempts are unlimited. Returns whether none are left,
-- and an error message if a counter is corrupt.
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
