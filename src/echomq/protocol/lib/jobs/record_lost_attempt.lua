-- Record that a crash or a timeout has cut off a job's current attempt, whose worker therefore stored no error for it.
-- `release` and the recovery of expired leases call this, so that the attempt still appears among the job's failures.
--
-- The field `lost` of the job's hash has the numbers of the last 10 such attempts, as in `2 5`. The numbers leave out
-- `unstarted_claims`, the claims that were returned before the task started.
--@use read_fields
--@use parse_counter
--@use format_int
local function record_lost_attempt(job_key)
  local job, numbers = read_fields(job_key, 'attempts', 'unstarted_claims', 'lost'), {}
  for number in string.gmatch(string.sub(job.lost or '', -200), '%d+') do
    numbers[#numbers + 1] = number
  end
  local unstarted = parse_counter(job.unstarted_claims or '0') or 0
  numbers[#numbers + 1] = format_int((parse_counter(job.attempts) or 0) - unstarted)
  redis.call('HSET', job_key, 'lost', table.concat(numbers, ' ', math.max(#numbers - 9, 1)))
end
