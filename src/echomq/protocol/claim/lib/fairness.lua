-- The numbers that tune how `take` shares worker time between lanes. docs/protocol/claiming.md explains the rules, and
-- the worker's numbers are in engine/worker/fetch/fairness.py. Lanes also take turns at a gate, which has its own
-- GATE_PREPAID_MS and GATE_MIN_JOB_MS in gates/lib/add_waiting.lua. This table is never changed.
local fairness = {
  -- The charge for a job of a lane that has no estimate. It is high, so that a new lane cannot take every slot before
  -- its first job has ended.
  UNKNOWN_JOB_MS = 1000,
  -- The highest estimate. The rest of a longer job is reported while it runs, and a larger charge would hold its lane
  -- back for time that it may never use.
  MAX_ESTIMATE_MS = 5000,
  -- How much of an estimate remains after a report. One unusual job changes it little, but a few in a row do.
  OLD_ESTIMATE_WEIGHT = 0.75,
  -- What a lane has used after a refund that exceeds its account, because the charge belonged to an earlier share.
  -- Lanes that have yet to be served start a microsecond apart, and this keeps it behind them.
  REFUND_FLOOR_US = 2000,
  -- How much work a lane with short jobs gets in one turn. Loading another lane for each job would be costly.
  TURN_MS = 20,
  -- How many new lanes may overtake the first lane in line. An endless stream of them must not starve it.
  MAX_NEWCOMERS = 10,
  -- How many idle lanes keep their accounts. This bounds the memory if lane names are never reused.
  MAX_IDLE_LANES = 10000,

  -- The others bound the work of one call, because a script blocks the server.

  -- How many rows, and how many lanes, a call may examine beyond its capacity, to get past ghosts and stale entries.
  SPARE_READS = 100,
  -- How many ids behind a retry are checked one by one for a fresh job. The two kinds can be mixed there, which a
  -- binary search would miss. EMQ_LINEAR_SEARCH in the C module has to agree.
  LINEAR_SEARCH = 50,
  -- How many ids of the flat set are read at first while lanes compete, since it only gets a part of the slots.
  FLAT_READ_WIDTH = 16,
  -- A ring up to this length is read in full, which is cheaper than working out where the new lanes begin.
  SHORT_RING = 8,
  -- The longest step toward the ring's head in search of a lane. Lanes only move there when other transitions remove
  -- entries, so they are rarely further away. A slower search finds those that are.
  MAX_STEP_BACK = 256,
  -- How many ring entries each call checks while the counts show that a lane is missing from the line, and is starving.
  FAST_SWEEP_SIZE = 100,
  -- The counts can also agree by chance. A small and rare sweep finds a missing lane then, at almost no cost.
  SLOW_SWEEP_SIZE = 8,
  TAKES_PER_SLOW_SWEEP = 16,
}
