-- Add a job to the lifetime count of cancellations, unless that is corrupt. The producer role may not increment.
--@use format_int
--@use parse_counter
--@use try_read
local function count_cancellation(base)
  local text, corruption = try_read('HGET', base .. 'metrics:cancelled', 'count')
  local count = not corruption and parse_counter(text or '0')
  if count then
    redis.call('HSET', base .. 'metrics:cancelled', 'count', format_int(count + 1))
  end
end
