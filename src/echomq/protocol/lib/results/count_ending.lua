-- Add a job to the lifetime count `metrics:<name>`. A corrupt statistic must not keep a job from ending, so it is
-- skipped. Producers can end jobs too, by cancelling them, and their role may not run HINCRBY.
--@use format_int
--@use parse_counter
--@use try_read
local function count_ending(base, name)
  local key = base .. 'metrics:' .. name
  local text, corruption = try_read('HGET', key, 'count')
  local count = not corruption and parse_counter(text or '0')
  if count then
    redis.call('HSET', key, 'count', format_int(count + 1))
  end
end
