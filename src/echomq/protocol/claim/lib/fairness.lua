-- The numbers that tune how `take`, the script with which workers fetch jobs, shares worker time between lanes. A
-- *lane* holds the ready jobs of one tenant, and the *flat set* holds the jobs without a lane.
--
-- For each job that `take` hands out, it *charges* the lane's *account* an *estimate* of the run time. The worker later
-- *reports* the real time. The *line* orders the lanes by the time they have used, and the first lane is served next.
-- Accounts and line together are the *share*. The *ring* is a separate list of the lanes that can start a job, from
-- which `take` fills the line. docs/protocol/claiming.md explains the rules.
--
-- This table is never changed. The worker's numbers are in engine/worker/fetch/fairness.py. Lanes also take turns at a
-- task's limit, whose numbers are in gates/lib/add_waiting.lua.
local fairness = {
  -- The charge for a job of a lane that has no estimate. It is high, so that a new lane cannot take every slot before
  -- its first job has ended.
  UNKNOWN_JOB_MS = 1000,
  -- The highest estimate. The rest of a longer job is reported while it runs, and a larger charge would hold its lane
  -- back for time that it may never use.
  MAX_ESTIMATE_MS = 5000,
  -- How much of an estimate remains after a report. One unusual job changes it little, but a few in a row do.
  OLD_ESTIMATE_WEIGHT = 0.75,
  -- A refund can exceed a lane's account if the charge belonged to an earlier share. The account is then set to at most
  -- this value instead of 0. That keeps the lane behind the lanes that have yet to be served, which start a microsecond
  -- apart.
  REFUND_FLOOR_US = 2000,
  -- How much work a lane with short jobs gets in one turn. Loading another lane for each job would be costly.
  TURN_MS = 20,
  -- How many new lanes may overtake the first lane in line. An endless stream of them must not starve it.
  MAX_NEWCOMERS = 10,
  -- How many idle lanes keep their accounts. This bounds the memory if lane names are never reused.
  MAX_IDLE_LANES = 10000,

  -- The others bound the work of one call, because a script blocks the server.

  -- How many rows, and how many lanes, a call may examine beyond the number of jobs that it can claim. That lets the
  -- call get past ids without a job and outdated entries of the line.
  SPARE_READS = 100,
  -- Retries alternate with *fresh* jobs, which have used no attempt. This many ids behind a retry are checked one by
  -- one for a fresh job, because a binary search fails where the two kinds are mixed. EMQ_LINEAR_SEARCH in the C module
  -- has to agree.
  LINEAR_SEARCH = 50,
  -- How many ids of the flat set are read at first while lanes compete, since it only gets a part of the slots.
  FLAT_READ_WIDTH = 16,
  -- A ring up to this length is read in full, which is cheaper than working out where the new lanes begin.
  SHORT_RING = 8,
  -- The longest step toward the ring's head in search of a lane. Lanes only move there when other transitions remove
  -- entries, so they are rarely further away. A slower search finds those that are.
  MAX_STEP_BACK = 256,
  -- How many ring entries each call checks while the ring has more lanes than the line, which means that a lane is not
  -- being served.
  FAST_SWEEP_SIZE = 100,
  -- The two lengths can be equal even though a lane is missing. A small and rare sweep finds such a lane.
  SLOW_SWEEP_SIZE = 8,
  TAKES_PER_SLOW_SWEEP = 16,
}
