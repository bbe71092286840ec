"""State machine rules for rate limits, default lane limits and timed pauses.

An independent ledger counts tokens in whole hours. No step may start more jobs than it allows, and `take` may not leave
a job waiting that it allows.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass

import hypothesis.strategies as st
from hypothesis.stateful import initialize, precondition, rule

from echomq.protocol import Claimed
from echomq.protocol.keys import QueueKeys
from echomq.protocol.limits.calls import get_limits, pause_for, recheck_lanes, set_lane_limits, set_limits
from echomq.protocol.limits.records import KEEP, UNLIMITED, Keep, RateLimit, Unlimited
from tests.property.invariants import QueueView
from tests.property.lane_rules import LaneRules
from tests.property.machine import GROUPS, limits
from tests.property.take_oracle import is_intact
from tests.support.body import Body
from tests.support.state import HOUR

__all__ = ["LimitRules"]

RATES = [RateLimit(1, HOUR), RateLimit(1, HOUR, 3), RateLimit(2, 2 * HOUR, 2)]
"""Each gains one token per hour."""

rates = st.sampled_from([None, KEEP, *RATES])
concurrencies = st.sampled_from([None, KEEP, 1, 2])
with_limits = precondition(lambda self: self.uses_limits)


@dataclass(frozen=True)
class Bucket:
    """The tokens that were left after the last claim."""

    rate: bytes
    tokens: int
    hour: int


class LimitRules(LaneRules):
    """Sets limits in half of the runs, so that the oracle for `take` still covers the others."""

    def __init__(self, bodies: Iterable[Body], keys: QueueKeys) -> None:
        super().__init__(bodies, keys)
        self.uses_limits = False
        self.buckets: dict[bytes | None, Bucket] = {}

    @initialize(uses_limits=st.booleans(), lane_rate=rates, lane_concurrency=concurrencies)
    def choose_limits(
        self, uses_limits: bool, lane_rate: RateLimit | Keep | None, lane_concurrency: int | Keep | None
    ) -> None:
        self.uses_limits = uses_limits
        if uses_limits:
            self.set_limits(KEEP, lane_rate, lane_concurrency, 100)

    @with_limits
    @rule(rate=st.none() | rates, lane_rate=rates, lane_concurrency=concurrencies, limit=limits)
    def set_limits(
        self,
        rate: RateLimit | Keep | None,
        lane_rate: RateLimit | Keep | None,
        lane_concurrency: int | Keep | None,
        limit: int,
    ) -> None:
        """With a small `limit`, the pass over the lanes is left unfinished."""
        self.step(set_limits(self.keys, rate=rate, lane_rate=lane_rate, lane_concurrency=lane_concurrency))
        self.step(recheck_lanes(self.keys, limit=limit))

    @with_limits
    @rule(lane=st.sampled_from(GROUPS), rate=rates | st.just(UNLIMITED), concurrency=concurrencies | st.just(UNLIMITED))
    def set_lane_limits(
        self, lane: str, rate: RateLimit | Unlimited | Keep | None, concurrency: int | Unlimited | Keep | None
    ) -> None:
        self.step(set_lane_limits(self.keys, lane, rate=rate, concurrency=concurrency))

    @with_limits
    @rule(lane=st.sampled_from([None, *GROUPS]), hours=st.integers(0, 2))
    def pause_for(self, lane: str | None, hours: int) -> None:
        self.step(pause_for(self.keys, duration_ms=hours * HOUR, lane=lane))
        self.step(get_limits(self.keys, GROUPS))

    @with_limits
    @rule(span=st.integers(0, 1), size=st.sampled_from([1, 2, 20]), outcome=st.sampled_from(["complete", "release"]))
    def work_under_limits(self, span: int, size: int, outcome: str) -> None:
        self.advance_time(span)
        for claimed in self.checked_take(size, 2, b"beat", "worker-b", HOUR)[:1]:
            self.acknowledge(claimed, outcome)
        self.step(get_limits(self.keys, GROUPS))

    # --- invariants ---------------------------------------------------------------------------------------------------

    def rate_of(self, view: QueueView, group: bytes | None) -> bytes | None:
        if group is None:
            return view.fields(self.keys.meta).get(b"rate")
        rate = view.fields(self.keys.group_rate).get(group, view.fields(self.keys.group_defaults).get(b"rate"))
        return None if rate == b"unlimited" else rate

    def tokens(self, view: QueueView, group: bytes | None) -> int:
        """Return how many jobs the rate limit and timed pause of a lane, or of the queue, allow."""
        queue_pause = int(view.fields(self.keys.meta).get(b"paused_until", b"0"))
        if (queue_pause if group is None else view.members(self.keys.group_pauses).get(group, 0)) > self.now:
            return 0
        rate, bucket = self.rate_of(view, group), self.buckets.get(group)
        if rate is None:
            return 1000
        burst = int(rate.split()[2])
        if bucket is None:
            return burst
        used = max(int(bucket.rate.split()[2]) - bucket.tokens - (self.now - bucket.hour), 0)
        return burst - used if bucket.rate == rate else max(burst - used, 1)

    def free_slots(self, view: QueueView, group: bytes) -> int:
        default = int(view.fields(self.keys.group_defaults).get(b"concurrency", b"1000"))
        return (view.limit(group) or default) - view.stored_in_flight(group)

    def check(self, description: str, before: QueueView, may_delete: set[bytes]) -> None:
        super().check(description, before, may_delete)
        started = Counter[bytes | None]()
        for job, row in QueueView(self.keys, self.state).jobs.items():
            if int(row[b"attempts"]) > int(before.jobs.get(job, row)[b"attempts"]):
                started.update({None, row.get(b"group")})
        for group, count in started.items():
            tokens = self.tokens(before, group)
            assert count <= tokens, f"{description} started {count} jobs of {group!r} with {tokens} tokens"
            if group is not None and not before.is_corrupt():
                assert count <= self.free_slots(before, group), f"{description} exceeded the concurrency of {group!r}"
            if rate := self.rate_of(before, group):
                self.buckets[group] = Bucket(rate, tokens - count, self.now)

    def checked_take(
        self, size: int, lease: int, wakeups: bytes, timekeeper: str | None, park_ms: int, *, prefetch: bool = False
    ) -> tuple[Claimed, ...]:
        before = QueueView(self.keys, self.state)
        jobs = super().checked_take(size, lease, wakeups, timekeeper, park_ms, prefetch=prefetch)
        view = QueueView(self.keys, self.state)
        has_capacity = len(view.members(self.keys.active)) < (view.concurrency_limit() or 1000)
        is_open = b"paused" not in view.fields(self.keys.meta) and has_capacity and self.tokens(view, None)
        is_settled = b"recheck" not in view.fields(self.keys.group_defaults) and not self.allow_corruption
        if len(jobs) < size and is_open and is_settled and is_intact(before):
            assert not view.members(self.keys.pending), "the flat set was not served"
            for group in filter(view.serviceable, view.groups()):
                assert not self.tokens(view, group) or self.free_slots(view, group) <= 0, f"{group!r} was held back"
        return jobs
