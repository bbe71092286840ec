"""The events of a run, and the gaps that follow from them. No I/O."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Literal

import msgspec

PROMISE_S = 20.0
"""All work must succeed on a new primary this long after its promotion was announced."""
FIRST_CALL_S = 5.0
"""The default `reply_timeout`. A first call that takes this long has spent a deadline on a dead connection."""
_STEADY_S = 6.0
"""Work has resumed if it then succeeds for this long, with no failure and no delay of this length."""

PERIODS_S = {
    **dict.fromkeys(("sync enqueues", "async enqueues"), 0.5),
    "claims": 1,
    "renewals": 10,
    "schedules": 1,
    **dict.fromkeys(("sync reads", "async reads", "sync results", "async results"), 0.5),
    "outbox": 2,
    **dict.fromkeys(("celery sends", "celery tasks", "celery beat", "celery results", "celery pings"), 1),
    "celery renewals": 10,
}
"""The work that is repeated throughout a run, and about how often."""
WAITERS = ("sync waiter", "async waiter")
"""One call each, which starts before the fault and waits for a job that only the new primary runs."""
FIRST_CALLS = (
    *(f"idle {style} {call}" for style in ("sync", "async") for call in ("cancel", "enqueue", "read")),
    "new sync enqueue",
    "new async enqueue",
)
"""One call each after the fault, by an application that has been idle or has never connected."""

Purpose = Literal["unserved", "long", "awaited"]


class Outcome(msgspec.Struct, frozen=True, tag=True):
    """One piece of work. Success on any other server than the current primary is an error."""

    work: str
    error: str | None
    began_at: float
    at: float


class Enqueued(msgspec.Struct, frozen=True, tag=True):
    """An enqueue has returned."""

    purpose: Purpose
    job_id: str


class Fault(msgspec.Struct, frozen=True, tag=True):
    """`announced_at` is when the sentinels, the cluster or the name showed the promotion. Without one, it is `at`."""

    at: float
    announced_at: float


Event = Outcome | Enqueued | Fault


@dataclass(frozen=True)
class Gap:
    """How a fault affected one kind of work.

    Attributes:
        resumed_s: From the announcement until the work succeeded for good, or None if it has not. For a first call,
            its duration.
        longest_s: The longest interruption, which includes the failover. Only repeated work has one.
    """

    resumed_s: float | None
    longest_s: float | None = None


@dataclass(frozen=True, kw_only=True)
class NetworkReport:
    """The result of one run. It passed if there are no violations."""

    failover_s: float = 0
    gaps: dict[str, Gap] = field(default_factory=dict)
    violations: dict[str, str] = field(default_factory=dict)


def check(events: Sequence[Event], works: Sequence[str], fault: Fault, now: float) -> NetworkReport:
    """Judge a run as if it ended now."""
    gaps, violations = {}, {}
    for work in works:
        outcomes = [event for event in events if isinstance(event, Outcome) and event.work == work]
        if work in PERIODS_S:
            gap = _measure(outcomes, PERIODS_S[work], fault, now)
        elif not outcomes or outcomes[0].error:
            gap = Gap(None)
        else:
            gap = Gap(outcomes[0].at - (fault.announced_at if work in WAITERS else outcomes[0].began_at))
        gaps[work] = gap
        if gap.resumed_s is None:
            error = (outcomes and outcomes[-1].error) or "no error"
            violations[work] = f"not working after {now - fault.announced_at:.0f} s ({error})"
        elif gap.resumed_s > (FIRST_CALL_S if work in FIRST_CALLS else PROMISE_S):
            violations[work] = f"took {gap.resumed_s:.1f} s"
    return NetworkReport(failover_s=fault.announced_at - fault.at, gaps=gaps, violations=violations)


def _measure(outcomes: Sequence[Outcome], period_s: float, fault: Fault, now: float) -> Gap:
    # Between the fault and the announcement, any success was on the old primary.
    before = [outcome.at for outcome in outcomes if outcome.at < fault.at and not outcome.error]
    after = [outcome for outcome in outcomes if outcome.at > fault.announced_at]
    since = now
    for outcome in reversed(after):
        if outcome.error or since - outcome.at > period_s + _STEADY_S:
            break
        since = outcome.at
    successes = [max(before, default=fault.at), *(outcome.at for outcome in after if outcome.at >= since), now]
    is_steady = bool(after) and after[-1].at - since >= _STEADY_S
    return Gap(since - fault.announced_at if is_steady else None, max(b - a for a, b in pairwise(successes)))
