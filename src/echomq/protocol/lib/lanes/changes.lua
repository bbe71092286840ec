-- Counters that flush_lanes uses to decide how many workers to wake:
--
--   flat       jobs made ready in the flat set
--   ended      leases ended
--   capacity   free slots under the queue's concurrency limit at the start (may be negative); nil without a limit
local changes = { flat = 0, ended = 0 }
