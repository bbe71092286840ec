-- Wake one worker if `id` is now the earliest member of the set, so that it can shorten its wait.
--
-- `wake_length` is the length of the `wake` list, or nil to wake no worker.
local function wake_if_earliest(schedule_key, wake_key, wake_length, id)
  if wake_length == 0 and redis.call('ZRANGE', schedule_key, 0, 0)[1] == id then
    redis.call('LPUSH', wake_key, '1')
  end
end
