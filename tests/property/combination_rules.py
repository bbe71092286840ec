"""Rules that put workflows, unique jobs, priorities and limits on the same lane, and a count of where they meet.

The rules of the single features seldom pick the same lane at the same time.
"""

from collections import Counter
from collections.abc import Iterator
from typing import ClassVar

import hypothesis.strategies as st
from hypothesis.stateful import initialize, rule

from echomq.protocol import UniqueKey
from echomq.protocol.limits.calls import set_max_backlog
from echomq.protocol.limits.records import KEEP, Keep, RateLimit
from echomq.protocol.workflows.records import Trigger
from tests.property.backlog_rules import BacklogRules
from tests.property.invariants import QueueView
from tests.property.limit_rules import RATES, LimitRules, concurrencies, rates, with_limits
from tests.property.machine import GROUPS, picks
from tests.property.priority_rules import PriorityRules
from tests.property.unique_rules import UniqueRules, unique_keys
from tests.property.workflow_rules import RAW_WORKFLOWS, Graph, WorkflowRules

__all__ = ["COMBINATIONS", "CombinationRules"]

COMBINATIONS = [
    f"{kind} with a priority {event}"
    for kind in ("node", "unique job")
    for event in ("enters a throttled lane", "enters a rate-limited lane with a backlog limit", "starts under a rate")
] + [
    "node with a priority enters a full lane",
    "job with a priority awaits a workflow under a rate",
    "job with a priority resumes in a throttled lane",
    "unique job with a priority awaits a workflow under a rate",
]
"""What a long run must reach."""

Crowd = tuple[str, RateLimit, int, UniqueKey, int, int, list[str]]
crowds = st.tuples(
    st.sampled_from(GROUPS),
    st.sampled_from(RATES),
    st.sampled_from([8, 1, 2]),
    unique_keys,
    st.sampled_from([1, -100, 100]),
    picks,
    st.permutations(["unique", "await", "submit", "unique", "work", "finish", "finish"]),
)


class CombinationRules(WorkflowRules, UniqueRules, BacklogRules, LimitRules, PriorityRules):
    """Uses the rules and invariants of all features. `seen` counts the combinations over all runs."""

    seen: ClassVar[Counter[str]] = Counter()

    @initialize(uses_limits=st.booleans(), lane_rate=rates, lane_concurrency=concurrencies, crowd=crowds)
    def choose_limits(
        self,
        uses_limits: bool,
        lane_rate: RateLimit | Keep | None,
        lane_concurrency: int | Keep | None,
        crowd: Crowd | None = None,
    ) -> None:
        """One rule among so many is rarely chosen, so every run with limits also starts with it."""
        super().choose_limits(uses_limits, lane_rate, lane_concurrency)
        if uses_limits and crowd is not None:
            self.crowd_lane(crowd)

    @with_limits
    @rule(crowd=crowds)
    def crowd_lane(self, crowd: Crowd) -> None:
        lane, rate, backlog, key, priority, pick, actions = crowd
        self.set_lane_limits(lane, rate, KEEP)
        self.step(set_max_backlog(self.keys, backlog, lane=lane))
        here: dict[str, object] = {"lane": lane, "priority": priority}
        chord: Graph = [(here, Trigger.SUCCESS, set()), ({}, Trigger.SUCCESS, set()), (here, Trigger.DONE, {0, 1})]
        for action in actions:
            match action:
                case "submit":
                    self.submit_workflow(pick, chord, b"t", commits=True)
                    self.pump(100)
                case "unique":
                    self.enqueue_unique_twice(key, None, lane, priority)
                case "await":
                    self.await_in_lane(lane, pick + 1, chord[1:2])
                case "finish":
                    self.run_node(pick, fails=False, limit=100)
                case _:
                    self.work_under_limits(1, 20, "complete")

    def await_in_lane(self, lane: str, pick: int, graph: Graph) -> None:
        """Have a job of the lane wait for a workflow, and finish that while the lane may be out of tokens."""
        self.advance_time(1)
        self.await_workflow(pick, graph, 0, 100, lane=lane)
        self.run_node(pick, fails=False, limit=100)
        self.pump(100)

    def check(self, description: str, before: QueueView, may_delete: set[bytes]) -> None:
        super().check(description, before, may_delete)
        after = QueueView(self.keys, self.state)
        holders = {entry.value for key, entry in self.state.items() if key.startswith(self.keys.base + b"de:")}
        for job, row in after.jobs.items():
            old_state = before.jobs.get(job, {}).get(b"state")
            if row[b"state"] == old_state or b"group" not in row:
                continue
            kinds = ["job", *["node"] * (row.get(b"parent") in RAW_WORKFLOWS), *["unique job"] * (job in holders)]
            for event in self._events(before, after, row[b"group"], old_state, row[b"state"]):
                self.seen.update(f"{kind}{' with a priority' * (b'priority' in row)} {event}" for kind in kinds)

    def _events(self, before: QueueView, after: QueueView, lane: bytes, old: bytes | None, new: bytes) -> Iterator[str]:
        has_rate = self.rate_of(before, lane) is not None
        is_throttled = lane in after.members(self.keys.throttled) or not self.tokens(before, lane)
        backlog = before.fields(self.keys.group_backlog).get(lane, b"")
        if new == b"active" and has_rate:
            yield "starts under a rate"
        if new == b"awaiting_children" and has_rate:
            yield "awaits a workflow under a rate"
        if new == b"pending" and old == b"awaiting_children" and is_throttled:
            yield "resumes in a throttled lane"
        if new == b"pending" and old is None:
            if is_throttled:
                yield "enters a throttled lane"
            if has_rate and backlog.isdigit():
                yield "enters a rate-limited lane with a backlog limit"
            if backlog.isdigit() and len(before.lanes.get(lane, ())) >= int(backlog):
                yield "enters a full lane"
