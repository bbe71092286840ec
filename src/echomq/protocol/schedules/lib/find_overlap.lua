-- Return the id of the job that holds a schedule's unique key, if any. The schedule then skips its run.
--
-- A debounced enqueue would wait for a running job, but a schedule's job cannot, so any unfinished holder counts then.
-- This also checks the keys that acquire_key and hasten_holder write.
--@use find_holder
--@use load_wake_length
--@use read_key
local function find_overlap(base, record)
  read_key('ZCARD', base .. 'unique') -- type check
  read_key('ZCARD', base .. 'schedule') -- type check
  load_wake_length(base) -- type check
  return (find_holder(base, record.unique_key, record.rule == 'debounce' and 'finished' or record.rule))
end
