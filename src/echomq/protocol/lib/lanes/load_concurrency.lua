-- Store the free capacity under the queue's concurrency limit in `changes`. Call this before ending any lease.
--
-- flush_lanes uses it to wake workers for freed slots. Returns an error message if the `wake` list is corrupt. An
-- unreadable or non-positive limit means no limit.
--@use parse_counter
--@use try_read
--@use load_wake_length
--@use changes
local function load_concurrency(base, active_key)
  local text = try_read('HGET', base .. 'meta', 'concurrency')
  local max_active = text and parse_counter(text)
  if not max_active or max_active < 1 then
    return nil
  end
  changes.capacity = max_active - redis.call('ZCARD', active_key)
  local _, corruption = load_wake_length(base)
  return corruption
end
