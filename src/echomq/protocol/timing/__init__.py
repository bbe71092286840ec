"""When a schedule is due: periods, cron texts in time zones, and what becomes of ticks that nobody fired in time.

Plain arithmetic over instants in Unix ms: nothing here reads a clock or talks to a server. Scripts know periods; the
ticks of a cron text are computed here, by whoever registers or fires a schedule (docs/wire.md, Schedules).
"""

from echomq.protocol.timing.misfire import (
    DEFAULT_MISFIRE_POLICY,
    MAX_CATCH_UP,
    FiringPlan,
    MisfireMode,
    MisfirePolicy,
    plan_firing,
)
from echomq.protocol.timing.triggers import MAX_PERIOD_MS, Cron, DstFoldPolicy, DstGapPolicy, Every, Trigger

__all__ = [
    "DEFAULT_MISFIRE_POLICY",
    "MAX_CATCH_UP",
    "MAX_PERIOD_MS",
    "Cron",
    "DstFoldPolicy",
    "DstGapPolicy",
    "Every",
    "FiringPlan",
    "MisfireMode",
    "MisfirePolicy",
    "Trigger",
    "plan_firing",
]
