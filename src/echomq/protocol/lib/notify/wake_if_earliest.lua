-- Idle workers wait until the earliest due time that they know of. After a script has added `id` to a sorted set of due
-- times, wake one worker if `id` is now the earliest member, so that the worker can shorten its wait.
--
-- `wake_length` is the length of `wake`, the list on which idle workers block, or nil to wake no worker. If that list
-- has entries, no worker is waiting and nothing needs to be pushed.
local function wake_if_earliest(schedule_key, wake_key, wake_length, id)
  if wake_length == 0 and redis.call('ZRANGE', schedule_key, 0, 0)[1] == id then
    redis.call('LPUSH', wake_key, '1')
  end
end
