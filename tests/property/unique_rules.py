"""State machine rules and invariants for unique jobs."""

from collections.abc import Iterable

import hypothesis.strategies as st
from hypothesis.stateful import rule

from echomq.protocol import Duplicate, Enqueued, NewSchedule, Scheduled, UniqueKey, UniqueRule
from echomq.protocol.call import Call
from echomq.protocol.enqueue.calls import enqueue_unique, sweep_unique
from echomq.protocol.ids import JobId
from echomq.protocol.jobs.calls import PROMOTE_NOW
from echomq.protocol.maintenance.calls import PROMOTE
from echomq.protocol.schedules.calls import register_schedule
from echomq.protocol.timing.triggers import Every
from echomq.protocol.waits import WaitKind, read_wait
from tests.property.invariants import QueueView
from tests.property.machine import GROUPS, POOL, Machine
from tests.support.state import HOUR

__all__ = ["UniqueRules"]


FINISHED = UniqueKey("finished")
KEYS = [
    FINISHED,
    UniqueKey("started", UniqueRule.STARTED),
    UniqueKey("throttled", UniqueRule.STARTED, period_ms=2 * HOUR),
    UniqueKey("debounced", UniqueRule.DEBOUNCE, max_delay_ms=3 * HOUR),
]
unique_keys = st.sampled_from(KEYS)
lanes = st.sampled_from([None, *GROUPS])


class UniqueRules(Machine):
    """Rules that enqueue unique jobs and sweep their keys."""

    @rule(key=unique_keys, delay=st.sampled_from([None, None, 1, 2]), lane=lanes, priority=st.sampled_from([0, 0, 3]))
    def enqueue_unique_twice(self, key: UniqueKey, delay: int | None, lane: str | None, priority: int) -> None:
        delay_ms = None if delay is None else delay * HOUR
        verdicts = [
            self.step(
                enqueue_unique(
                    self.keys, job, b"u" + job.encode(), key, lane=lane, delay_ms=delay_ms, priority=priority
                )
            )
            for job in [job for job in POOL if self.keys.job(job) not in self.state][:2]
        ]
        match verdicts:
            case [_, None] if self.corrupted:  # The second call has failed, with an error that names the corrupt key.
                pass
            case [Enqueued(job_id=holder) | Scheduled(job_id=holder) | Duplicate(job_id=holder), second]:
                assert second == Duplicate(holder), "an equivalent job was accepted twice"
                assert holder.encode() not in self.members(self.keys.dead) - self.reused_ids, "a dead job holds a key"
            case _:
                pass

    @rule(key=unique_keys, lane=lanes)
    def register_unique_schedule(self, key: UniqueKey, lane: str | None) -> None:
        schedule = NewSchedule(name="s1", trigger=Every.from_ms(HOUR), payload=b"t", lane=lane, unique=key)
        self.step(register_schedule(self.keys, schedule))

    @rule(span=st.integers(0, 2))
    def sweep_unique_keys(self, span: int) -> None:
        self.advance_time(span)
        self.step(sweep_unique(self.keys, recheck_ms=HOUR))

    def step[Verdict](self, call: Call[Verdict], *, may_delete: Iterable[bytes] = ()) -> Verdict | None:
        """Let a promotion delete the jobs that debounced ones follow."""
        rows = QueueView(self.keys, self.state).jobs.values() if call.transition in (PROMOTE, PROMOTE_NOW) else ()
        followed = [wait.detail.encode() for wait in map(read_wait, rows) if wait and wait.kind is WaitKind.FOLLOW]
        verdict = super().step(call, may_delete=[*may_delete, *followed])
        if followed:
            self.advance_time(1)  # Otherwise it would depend on real time whether a postponed job is due.
        return verdict

    def check(self, description: str, before: QueueView, may_delete: set[bytes]) -> None:
        super().check(description, before, may_delete)
        after = QueueView(self.keys, self.state)
        for key in KEYS:
            if self.keys.dedup(key.dedup_id) in self.state:
                assert key.dedup_id.encode() in after.members(self.keys.unique), "a key would never be swept"
        name = self.keys.dedup(FINISHED.dedup_id)
        if not self.corrupted and (entry := before.state.get(name)) and isinstance(entry.value, bytes):
            holder = JobId(entry.value)
            is_cancelling = b"cancel" in before.jobs.get(entry.value, {})  # It lets a new job follow it.
            if _is_unfinished(before, holder) and _is_unfinished(after, holder) and not is_cancelling:
                assert self.state.get(name) == entry, f"{description} took the key from an unfinished job"


def _is_unfinished(view: QueueView, job: JobId) -> bool:
    return job.encode() in view.jobs and bool(set(view.locations().get(job.encode(), ())) - {"dead"})
