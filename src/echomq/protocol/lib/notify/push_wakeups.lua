-- Push wake-ups for parked workers. The list holds at most 64.
--
-- As in the base protocol, each lane that entered the ring adds a wake-up `1`. If the list was empty, the remaining
-- count goes into one more wake-up, which is popped first.
--@use load_wake_length
local function push_wakeups(base, entered, wakeups)
  local wake_length = (entered > 0 or wakeups > 0) and load_wake_length(base)
  if not wake_length then
    return
  end
  if wake_length > 0 and entered == 0 then
    return
  end
  local texts, ones = {}, math.min(entered, 64)
  if wake_length == 0 and wakeups > ones then
    ones = math.min(entered, 63)
    texts[ones + 1] = math.min(wakeups - ones, 1000)
  end
  for i = 1, ones do
    texts[i] = '1'
  end
  redis.call('LPUSH', base .. 'wake', unpack(texts))
  if wake_length + #texts > 64 then
    redis.call('LTRIM', base .. 'wake', 0, 63)
  end
end
