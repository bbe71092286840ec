"""The numbers that tune the worker's part in sharing its time between lanes.

docs/protocol/claiming.md explains the rules. The server's numbers are in `protocol/claim/lib/fairness.lua`.
"""

from typing import Final

REPORT_INTERVAL_MS: Final = 1_000
"""How long a worker goes without a fetch before it reports anyway. Each such report costs a call."""

MAX_UNREPORTED_MS: Final = REPORT_INTERVAL_MS // 2
"""How far a running job may outlast its charge. It is below the interval, so each periodic report includes the job."""

MEASURE_INTERVAL_S: Final = 0.005
"""The least time between two measurements of all running jobs. Measuring for every fetch would slow down short jobs."""

LANE_BATCH_RUN_MS: Final = 1
"""The run time reported for a job in a batch of one lane. It earns the longest turn, which lets the next batch fill."""

MAX_SHORT_JOB_MS: Final = 40
"""A waiting job with a higher charge is never overtaken, since the server has allowed for its length."""

SLOW_TOLERANCE_MS: Final = 5
"""How much longer than its charge a job can run before it counts as slow, so that jitter does not release jobs."""

LONG_JOB_MS: Final = 100
"""A job counts as long above this time, since a lane that loses a slot to it then waits noticeably."""

MAX_SUCCESSOR_WAIT_S: Final = 0.25
"""How long a free slot waits for a job's successor. After that, using the slot matters more than whose turn it is."""
