"""Sample calls of the handles for limits."""

from echomq.protocol.lanes.records import LaneUpdated
from echomq.protocol.limits.calls import (
    UNLIMITED_CONCURRENCY,
    get_limits,
    pause_for,
    recheck_lanes,
    reserve_start,
    set_lane_limits,
    set_limits,
)
from echomq.protocol.limits.records import UNLIMITED, LaneLimits, LimitsUpdated, PausedUntil, QueueLimits, RateLimit
from tests.unit.protocol.cases.base import JOB, KEYS, TOKEN, CallCase, call_case

__all__ = ["CASES"]

_RATE = RateLimit(30, 60_000, 5)
_UPDATED = ((0, LimitsUpdated(needs_recheck=False)), (1, LimitsUpdated(needs_recheck=True)))

CASES: tuple[CallCase, ...] = (
    call_case(set_limits(KEYS, rate=_RATE, lane_rate=None), "meta .", (b"30 60000 5", b"", b"keep"), *_UPDATED),
    call_case(recheck_lanes(KEYS), ".", (500,), *_UPDATED),
    call_case(
        set_lane_limits(KEYS, "red", rate=UNLIMITED, concurrency=UNLIMITED),
        ".",
        (b"red", b"unlimited", UNLIMITED_CONCURRENCY),
        (1, LaneUpdated("red")),
    ),
    call_case(
        pause_for(KEYS, duration_ms=5, lane="red"), "meta .", (5, b"red"), (9, PausedUntil(9)), (0, PausedUntil(None))
    ),
    call_case(reserve_start(KEYS, JOB, TOKEN, held_ms=70), "$ meta .", (3, 70), (9, 9), (None, None)),
    call_case(
        get_limits(KEYS, ["red"]),
        "meta .",
        (b"red",),
        (
            [b"limits", 1, [2, b"30 60000 5", 3, 4], [5, b"", 6, 7], [[UNLIMITED_CONCURRENCY, b"unlimited", 8, b""]]],
            QueueLimits(
                now_ms=1,
                concurrency=2,
                rate=_RATE,
                paused_until_ms=3,
                limited_until_ms=4,
                lane_concurrency=5,
                throttled_lanes=6,
                next_lane_ms=7,
                lanes=(LaneLimits(lane="red", concurrency=UNLIMITED, rate=UNLIMITED, paused_until_ms=8),),
            ),
        ),
    ),
)
