-- Remove a name from `schedules`, the queue's set of schedules, and return 1 if the name was listed. The records of
-- `confirm_schedules` are deleted with the last schedule, so that a queue without schedules keeps no key for them.
local function unlist_schedule(schedules, schedule_name)
  local count = redis.call('ZREM', schedules, schedule_name)
  if redis.call('EXISTS', schedules) == 0 then
    redis.call('DEL', schedules .. '_confirmed', schedules .. '_checked')
  end
  return count
end
