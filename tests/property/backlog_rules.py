"""State machine rules for backlog limits."""

import hypothesis.strategies as st
from hypothesis.stateful import rule

from echomq.protocol.enqueue.calls import enqueue, genqueue
from echomq.protocol.ids import JobId
from echomq.protocol.limits.calls import get_max_backlog, set_max_backlog
from tests.property.invariants import QueueView
from tests.property.machine import GROUPS, POOL, Machine

__all__ = ["BacklogRules"]

optional_lanes = st.sampled_from([None, *GROUPS])


class BacklogRules(Machine):
    """Rules that set backlog limits, which all other rules then run under."""

    @rule(limit=st.sampled_from([None, 1, 3, 8]), lane=optional_lanes, each_lane=st.booleans())
    def set_max_backlog(self, limit: int | None, lane: str | None, each_lane: bool) -> None:
        if lane is None:
            self.step(set_max_backlog(self.keys, limit, each_lane=each_lane))
        elif each_lane:
            self.step(set_max_backlog(self.keys, limit and 2 * limit))
        else:
            self.step(set_max_backlog(self.keys, "unlimited" if limit == 8 else limit, lane=lane))

    @rule(job=st.sampled_from(POOL), lane=optional_lanes)
    def enqueue_is_admitted_only_below_the_limits(self, job: JobId, lane: str | None) -> None:
        limits, view = self.step(get_max_backlog(self.keys, GROUPS)), QueueView(self.keys, self.state)
        is_new = self.keys.job(job) not in self.state
        verdict = self.step(genqueue(self.keys, job, b"b", lane=lane) if lane else enqueue(self.keys, job, b"b"))
        if limits is None or not is_new or self.corrupted:
            return
        registered = [view.lanes.get(group, ()) for group in view.members(self.keys.lanes)]
        sizes = [(len(view.members(self.keys.pending)) + sum(map(len, registered)), limits.max_backlog)]
        if lane is not None:
            sizes.append((len(view.lanes.get(lane.encode(), ())), limits.of_lane(lane)))
        assert (verdict is None) == any(limit is not None and size >= limit for size, limit in sizes)
