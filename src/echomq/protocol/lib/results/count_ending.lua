-- Add one to the queue's lifetime count of failed or cancelled jobs, `metrics:<name>`. A corrupt count is left alone,
-- because a statistic must not keep a job from ending.
--
-- This avoids HINCRBY. Producers can end jobs too, by cancelling them, and their ACL does not allow that command.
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
