-- Return the job that keeps a schedule with a unique key from creating another.
--
-- A tick is not debounced and follows no job, so it must not start beside an unfinished debounced one.
--@use find_holder
local function find_overlap(base, record)
  return (find_holder(base, record.did, record.rule == 'debounce' and 'finished' or record.rule))
end
