-- read_series: Read the job statistics of one task for up to 1000 minutes or hours, or those of all tasks for up to 20.
--
-- Keys:
--   base      the queue's key prefix
-- Args:
--   scope     `one` or `all`
--   task      the task name if the scope is `one`, or `*` for the sum of all tasks
--   {period}  `m<minute>` or `h<hour>`, counted from the Unix epoch
-- Reply:
--   `["series", [[task, record, ...], ...]]`: the records of each period, as `record_series` has stored them
--
-- This is the data of the charts. Each period is a hash, `series:<period>`, with one record of counts and timings for
-- each task.
--@use read_key

if #ARGV - more_args_at >= (scope == 'all' and 20 or 1000) then
  return redis.error_reply('ERR read_series takes at most 1000 periods for one task, or 20 for all')
end
local prefix, periods = base_key .. 'series:', {}
for i = more_args_at, #ARGV do
  if scope == 'all' then
    periods[#periods + 1] = read_key('HGETALL', prefix .. ARGV[i])
  else
    local record = read_key('HGET', prefix .. ARGV[i], task)
    periods[#periods + 1] = record and { task, record } or {}
  end
end
return { 'series', periods }
