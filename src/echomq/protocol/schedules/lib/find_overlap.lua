-- A schedule can enqueue unique jobs, which share a key that one job holds at a time. `fire_schedule` and
-- `run_schedule` call this first. Returns the id of the job that holds the key, if any, in which case the schedule
-- enqueues nothing.
--
-- `record.rule` says for how long a job holds the key. Under `debounce`, an ordinary enqueue would create a job that
-- waits for the running one. A schedule's job cannot wait like that, so `debounce` is treated as `finished`: any
-- unfinished holder counts.
--
-- Scripts cannot roll back, so this also checks the types of the keys that acquire_key and hasten_holder write later.
--@use find_holder
--@use load_wake_length
--@use read_key
local function find_overlap(base, record)
  read_key('ZCARD', base .. 'unique') -- type check
  read_key('ZCARD', base .. 'schedule') -- type check
  load_wake_length(base) -- type check
  return (find_holder(base, record.unique_key, record.rule == 'debounce' and 'finished' or record.rule))
end
