"""Rules that create jobs with priorities, which every other rule then moves around."""

import hypothesis.strategies as st
from hypothesis.stateful import rule

from echomq.protocol import NewJob
from echomq.protocol.enqueue.calls import enqueue, enqueue_in, enqueue_many, genqueue
from echomq.protocol.ids import JobId
from echomq.protocol.queries.calls import get_position
from echomq.protocol.states import SetName
from tests.property.invariants import QueueView
from tests.property.machine import GROUPS, POOL, Machine, picks
from tests.support.state import HOUR

__all__ = ["PriorityRules", "priorities"]

priorities = st.sampled_from([-100, 0, 1, 100])
_lanes = st.sampled_from([None, None, *GROUPS])


class PriorityRules(Machine):
    """Also checks that every step puts jobs into ready sets at the priority in their row."""

    def check(self, description: str, before: QueueView, may_delete: set[bytes]) -> None:
        super().check(description, before, may_delete)
        after = QueueView(self.keys, self.state)
        for key in (self.keys.pending, *map(self.keys.lane, GROUPS)):
            earlier = before.members(key)  # A base client may have added these with score 0.
            for job, score in after.members(key).items():
                if earlier.get(job) != score and job in after.jobs:
                    priority = int(after.jobs[job].get(b"priority", b"0"))
                    assert score == -priority, f"{description} gave {job!r} of priority {priority} the score {score}"

    def unused_ids(self) -> list[JobId]:
        jobs = QueueView(self.keys, self.state).jobs
        return [job for job in POOL if job.encode() not in jobs] or POOL

    @rule(pick=picks, priority=priorities, lane=_lanes, delay=st.sampled_from([None, None, 0, 1]))
    def enqueue_with_priority(self, pick: int, priority: int, lane: str | None, delay: int | None) -> None:
        unused = self.unused_ids()
        job = unused[pick % len(unused)]
        if delay is not None:
            self.step(enqueue_in(self.keys, job, b"p", delay_ms=delay * HOUR, lane=lane, priority=priority))
        elif lane is None:
            self.step(enqueue(self.keys, job, b"p", priority=priority))
        else:
            self.step(genqueue(self.keys, job, b"p", lane=lane, priority=priority))

    @rule(batch=st.lists(priorities, min_size=1, max_size=6), lane=_lanes)
    def enqueue_many_with_priorities(self, batch: list[int], lane: str | None) -> None:
        pairs = zip(self.unused_ids(), batch, strict=False)
        self.step(enqueue_many(self.keys, [NewJob(job, b"p", None, lane, priority) for job, priority in pairs]))

    @rule(pick=picks, lane=_lanes)
    def get_pending_position(self, pick: int, lane: str | None) -> None:
        job = self.one_of(self.keys.pending if lane is None else self.keys.lane(lane), pick)
        self.step(get_position(self.keys, SetName.PENDING, job, lane=lane))
