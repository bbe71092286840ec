-- Wake idle workers for `wakeups` newly claimable jobs. They block on the list `wake`, which holds at most 64 entries.
-- Each is a number of jobs, and the worker that pops it passes on what it does not claim.
--
-- As in the base protocol, each of the `entered` lanes that joined the ring adds a `1`. The remaining count goes into
-- one more entry, which is popped first. That is omitted if the list has entries, since no worker is waiting then.
--@use load_wake_length
local function push_wakeups(base, entered, wakeups)
  if entered == 0 and wakeups <= 0 then
    return
  end
  local wake_length = load_wake_length(base)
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
