-- count_retrying: Count the scheduled jobs in a range of ranks that wait because their last attempt failed.
--
-- Keys:
--   base   the queue's key prefix
-- Args:
--   start  rank of the first job in `schedule`
--   count  number of jobs
-- Reply:
--   `count`: exact for up to 1000 jobs, and otherwise extrapolated from 100 evenly spaced runs of 10
--
-- Nothing is stored for this count, so it includes the retries of other implementations.
--@use parse_int
--@use try_read
--@use is_retrying

local schedule_key, first = base_key .. 'schedule', parse_int('start', start, 0)
local unblocked = try_read('ZCOUNT', schedule_key, '-inf', '(+inf') or 0
local total = math.min(parse_int('count', count, 1), unblocked - first)
if total <= 0 then
  return 0
end
local runs, length, retrying = 1, total, 0
if total > 1000 then
  runs, length = 100, 10
end
for run = 0, runs - 1 do
  local from = first + math.floor(run * total / runs)
  for _, id in ipairs(redis.call('ZRANGE', schedule_key, from, from + length - 1)) do
    retrying = retrying + (is_retrying(base_key .. 'job:' .. id) and 1 or 0)
  end
end
return math.floor(retrying * total / (runs * length) + 0.5)
