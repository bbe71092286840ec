-- Return the id of the job that holds a schedule's unique key (`record.did`), if any. The schedule then skips its run.
--
-- A debounced enqueue would wait for a running job, but a schedule's job cannot, so any unfinished holder counts then.
--@use find_holder
local function find_overlap(base, record)
  return (find_holder(base, record.did, record.rule == 'debounce' and 'finished' or record.rule))
end
