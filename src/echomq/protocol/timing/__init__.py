"""Schedule triggers and misfire policies, as pure functions of Unix timestamps.

Lua scripts can compute interval ticks but have no time zone data, so cron ticks are always computed here.
"""

from typing import TYPE_CHECKING

from echomq._utils.lazy import lazy_exports

# Importing the modules here could deadlock with a thread that imports one of them first, and waits for this package.
if TYPE_CHECKING:
    from echomq.protocol.timing.misfire import (
        DEFAULT_MISFIRE_POLICY,
        MAX_CATCH_UP,
        FiringPlan,
        MisfireMode,
        MisfirePolicy,
        plan_firing,
    )
    from echomq.protocol.timing.triggers import MAX_PERIOD_MS, Cron, DstFoldPolicy, DstGapPolicy, Every, Trigger
else:
    __getattr__, __dir__ = lazy_exports(
        __name__,
        {
            "echomq.protocol.timing.misfire": [
                "DEFAULT_MISFIRE_POLICY",
                "MAX_CATCH_UP",
                "FiringPlan",
                "MisfireMode",
                "MisfirePolicy",
                "plan_firing",
            ],
            "echomq.protocol.timing.triggers": [
                "MAX_PERIOD_MS",
                "Cron",
                "DstFoldPolicy",
                "DstGapPolicy",
                "Every",
                "Trigger",
            ],
        },
    )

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
