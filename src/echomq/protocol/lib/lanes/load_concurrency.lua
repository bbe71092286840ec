-- Store the free capacity under the queue's concurrency limit in `changes`. Call this before ending any lease.
--
-- flush_lanes uses it to wake workers for freed slots. A limit below 1 means no limit.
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
    load_wake_length(base)
  end
end
