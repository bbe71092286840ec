-- Read the queue's concurrency limit, and store the number of free slots in `changes.capacity`. A script calls this
-- before it ends any lease. flush_lanes later uses the number to wake idle workers for the slots that were freed.
--
-- A limit below 1 means no limit. A malformed limit fails the script.
--@use load_wake_length
--@use changes
--@use read_key
local function load_concurrency(base, active_key)
  local text = read_key('HGET', base .. 'meta', 'concurrency')
  if not text then
    return
  end
  --@use check_limit
  local max_active = check_limit(base .. 'meta', 'concurrency', text)
  if max_active >= 1 then
    changes.capacity = max_active - read_key('ZCARD', active_key)
    -- flush_lanes may push to the list `wake`, so check its type before the first write.
    load_wake_length(base)
  end
end
