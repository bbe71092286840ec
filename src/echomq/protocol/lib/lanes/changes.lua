-- What the running script has changed so far. At the end of the script, flush_lanes uses these counters to decide how
-- many idle workers to wake.
--
--   flat       jobs made ready in `pending`, the flat set of the jobs without a group
--   ended      leases ended, each of which frees a slot under the queue's concurrency limit
--   capacity   free slots under that limit when the script began (may be negative); nil without a limit
local changes = { flat = 0, ended = 0 }
