"""The base state machine, which runs every call on several implementations.

After each step, all implementations must agree on the verdict, the published events and the entire state, and that
state must satisfy `invariants` and `lane_invariants`.
"""

import json
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import cast

import hypothesis.strategies as st
from hypothesis.stateful import RuleBasedStateMachine

from echomq.errors import QueueFullError, ServerError
from echomq.protocol import Completed, Dead
from echomq.protocol.call import Call
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.maintenance.calls import repair
from echomq.protocol.maintenance.records import Reaped
from echomq.protocol.records import Token
from tests.property.invariants import QueueView, check_placement
from tests.property.lane_invariants import check_counts, check_lanes, check_ring, check_wakes, misindexed_lanes
from tests.support.body import Body
from tests.support.state import State, is_watch, make_job_id

__all__ = ["GROUPS", "PARENTS", "POOL", "Machine", "Rejected", "holders", "leases", "limits", "picks", "run_or_reject"]

Lease = tuple[JobId, Token]

POOL = [make_job_id(number) for number in range(1, 15)]
PARENTS = [make_job_id(number) for number in (50, 51)]
GROUPS = ["PRT00000000001", "PRT00000000002", "a@b.c"]

picks = st.integers(0, 19)
leases = st.integers(1, 2)
limits = st.sampled_from([1, 2, 100])
holders = st.tuples(picks, st.sampled_from([0, 0, 0, 0, -1, 1]))


class Machine(RuleBasedStateMachine):
    """Step execution and checks, without rules. The first of `bodies` is the reference."""

    def __init__(self, bodies: Iterable[Body], keys: QueueKeys) -> None:
        super().__init__()
        self.bodies = tuple(bodies)
        self.keys = keys
        for body in self.bodies:
            body.reset()
            body.subscribe()
            body.published()
        self.now = 0
        self.state: State = {}
        self.completed = self.failed = 0
        self.unreliable_counts: set[bytes] = set()
        """Lanes whose in-flight counter may be wrong because a job's row was deleted externally."""
        self.foreign_lanes: set[bytes] = set()
        """Lanes changed by a base protocol client, which does not maintain the `lanes` index."""
        self.reused_ids: set[bytes] = set()
        """Jobs enqueued while a ghost with the same id was still in a set."""
        self.allow_corruption = self.corrupted = False
        """Whether this run may corrupt lane keys, and whether any is corrupt now."""
        self.last_completed: JobId | None = None

    def teardown(self) -> None:
        for body in self.bodies:
            body.flush()

    # --- one step ---------------------------------------------------------------------------------------------------

    def step[Verdict](self, call: Call[Verdict], *, may_delete: Iterable[bytes] = ()) -> Verdict | None:
        """Run a call on every implementation and check the results. Returns None for an error reply.

        Only the jobs in `may_delete` are allowed to disappear.
        """
        before = QueueView(self.keys, self.state)
        verdicts = [run_or_reject(body, call) for body in self.bodies]
        self.compare(call.description, verdicts)
        verdict = verdicts[0]
        if isinstance(verdict, Rejected) and verdict.kind is QueueFullError:  # A batch admits the jobs that fit.
            self.check(call.description, before, set())
            return None
        if isinstance(verdict, Rejected):
            assert self.state == before.state, f"{call.description} failed but changed the state"
            return None
        self.count(verdict)
        self.check(call.description, before, set(may_delete))
        return cast("Verdict", verdict)

    def step_at[Verdict](self, offset: int, call_at: Callable[[int], Call[Verdict]]) -> None:
        """Run a call that takes a timestamp, converted to each implementation's clock."""
        before = QueueView(self.keys, self.state)
        calls = [call_at(body.at_ms(self.now + offset)) for body in self.bodies]
        verdicts = [run_or_reject(body, call) for body, call in zip(self.bodies, calls, strict=True)]
        self.compare(calls[0].description, verdicts)
        self.check(calls[0].description, before, set())

    def compare(self, description: str, verdicts: list[object]) -> None:
        """Assert that all implementations agree, and record their state."""
        states = [_without_clock(body.dump()) for body in self.bodies]
        published = [_events(body) for body in self.bodies]
        for body, verdict, state, events in zip(self.bodies[1:], verdicts[1:], states[1:], published[1:], strict=True):
            names = f"{self.bodies[0].name} and {body.name}"
            assert verdicts[0] == verdict, f"{names} disagree on {description}: {verdicts[0]} and {verdict}"
            assert published[0] == events, (
                f"{names} publish different events of {description}: {published[0]} and {events}"
            )
            assert states[0] == state, f"{names} are in different states after {description}: {_diff(states[0], state)}"
        self.state = states[0]

    def count(self, verdict: object) -> None:
        """Track the expected completed and failed counters."""
        for one in verdict if isinstance(verdict, tuple) else (verdict,):
            match one:
                case Completed(job_id=job):
                    self.completed += 1
                    self.last_completed = job
                case Dead():
                    self.failed += 1
                case Reaped(dead=dead):
                    self.count_expiry_failures(job.encode() for job in dead)

    def count_expiry_failures(self, dead: Iterable[bytes]) -> None:
        """Count jobs that died of lease expiry. Jobs dead-lettered as corrupt do not count as failed."""
        rows = QueueView(self.keys, self.state).jobs
        errors = (rows[job][b"last_error"] for job in dead if job in rows)
        self.failed += sum(error.startswith((b"lease lapsed", b"interrupted:")) for error in errors)

    def check(self, description: str, before: QueueView, may_delete: set[bytes]) -> None:
        after = QueueView(self.keys, self.state)
        lost = before.jobs.keys() - after.jobs.keys() - may_delete - self.reused_ids
        assert not lost, f"{description} lost {lost}"
        for job, row in after.jobs.items():
            old = before.jobs.get(job, row)
            assert int(row[b"attempts"]) >= int(old[b"attempts"]), f"{description} lowered the token of {job!r}"
        self.reused_ids |= {j for j in after.jobs.keys() - before.jobs.keys() if j in before.locations()}
        if self.reused_ids:
            self.unreliable_counts.update(group.encode() for group in GROUPS)
        if not self.corrupted:
            self.check_lanes(after)
        assert after.count_of(self.keys.metrics_completed) == self.completed, "completions are miscounted"
        assert after.count_of(self.keys.metrics_failed) == self.failed, "failures are miscounted"

    def check_lanes(self, view: QueueView) -> None:
        check_placement(view, self.reused_ids)
        check_ring(view)
        check_counts(view, self.unreliable_counts)
        check_lanes(view, self.foreign_lanes)
        check_wakes(view)
        self.foreign_lanes &= misindexed_lanes(view)

    def repair(self) -> set[JobId]:
        """Run `repair` to completion and return the restored jobs.

        Scan order differs between implementations, so rings are compared unordered. The reference's ring and wake-up
        tokens are then copied to the others.
        """
        verdicts: list[object] = [_repaired(body, self.keys) for body in self.bodies]
        found = self.bodies[0].dump()
        ring = QueueView(self.keys, found).ring()
        for body in self.bodies[1:]:
            assert sorted(QueueView(self.keys, body.dump()).ring()) == sorted(ring), "repair produced different rings"
            body.delete([self.keys.ring, self.keys.wake])
            body.load({key: found[key] for key in (self.keys.ring, self.keys.wake) if key in found})
        self.compare("repair", verdicts)
        return cast("set[JobId]", verdicts[0])

    def apply_external_change(self, state: State) -> None:
        """Apply an external change to every implementation."""
        before = QueueView(self.keys, self.state)
        gone = [key for key in self.state if key not in state]
        changed = {key: entry for key, entry in state.items() if self.state.get(key) != entry}
        for body in self.bodies:
            body.delete(gone)
            body.load(changed)
        self.compare("an external change", [None] * len(self.bodies))
        if self.corrupted:
            return
        after = QueueView(self.keys, self.state)
        self.foreign_lanes |= {
            group for group in before.groups() | after.groups() if before.load(group) != after.load(group)
        }

    def advance_time(self, span: int) -> None:
        for body in self.bodies:
            body.advance(span)
        self.now += span
        # These keys expire one second after a deadline. Delete them so that the result does not depend on timing.
        # Those without a TTL, such as token buckets, stay until a transition deletes them.
        if expiring := [key for key in self.state if is_watch(key) or key == self.keys.group_pauses]:
            states = [body.dump() for body in self.bodies]
            expired = [key for key in expiring if any(key not in state or state[key].ttl == 0 for state in states)]
            for body in self.bodies:
                body.delete(expired)
        self.compare("time passing", [None] * len(self.bodies))

    # --- choosing jobs ------------------------------------------------------------------------------------------------

    def members(self, *keys: bytes) -> set[bytes]:
        view = QueueView(self.keys, self.state)
        return {job for key in keys for job in view.members(key)}

    def job(self, pick: int) -> JobId:
        """Pick an existing job 90% of the time, otherwise any id."""
        candidates = sorted(QueueView(self.keys, self.state).jobs)
        all_ids = POOL + PARENTS[:1]
        return JobId(candidates[pick % len(candidates)]) if candidates and pick < 18 else all_ids[pick % len(all_ids)]

    def one_of(self, key: bytes, pick: int) -> JobId:
        """Pick a job, usually from this set."""
        candidates = sorted(self.members(key))
        return JobId(candidates[pick % len(candidates)]) if candidates and pick < 15 else self.job(pick)

    def holder(self, choice: tuple[int, int]) -> Lease:
        """Pick a job, usually active or reaped, and a token that is current or off by one."""
        pick, offset = choice
        view = QueueView(self.keys, self.state)
        leased = sorted(job for job in view.members(self.keys.active) if job in view.jobs)
        reaped = sorted(
            job for job, row in view.jobs.items() if row[b"state"] == b"pending" and row[b"attempts"] != b"0"
        )
        candidates = reaped if reaped and (not leased or pick % 3 == 0) else leased
        job = JobId(candidates[pick % len(candidates)]) if candidates and pick < 17 else self.job(pick)
        attempts = int(view.jobs.get(job.encode(), {}).get(b"attempts", b"1"))
        return job, Token(max(attempts + offset, 1))


class Rejected:
    """An error reply, compared by exception type."""

    def __init__(self, error: ServerError) -> None:
        self.kind = type(error)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Rejected) and self.kind is other.kind

    def __hash__(self) -> int:
        return hash(self.kind)

    def __repr__(self) -> str:
        return f"rejected with {self.kind.__name__}"


def _without_clock(state: State) -> State:
    """Leave out what depends on an implementation's clock: the numbers of workflow messages, and the age of time 0."""
    kept = {
        key: entry for key, entry in state.items() if not key.endswith((b":workflows:sent", b":workflows:received"))
    }
    for key, entry in kept.items():
        if key.endswith(b":workflows:due") and entry.kind == "zset":  # An abandoned workflow is due at time 0.
            scores = {id_: max(score, -1000) for id_, score in cast("dict[bytes, int]", entry.value).items()}
            kept[key] = replace(entry, value=scores)
    return kept


def _events(body: Body) -> list[tuple[bytes, object, bytes]]:
    """Return the newly published events, without their timestamps."""
    published = []
    for channel, message in body.published():
        head, _, rest = message.partition(b"\n")
        event = json.loads(head)
        event.pop("completed_at", None)
        published.append((channel, event, rest))
    return published


def run_or_reject(body: Body, call: Call[object]) -> object:
    try:
        return body.run(call)
    except ServerError as error:
        return Rejected(error)


def _repaired(body: Body, keys: QueueKeys) -> set[JobId]:
    found: set[JobId] = set()
    cursor: str | None = None
    while True:
        part = body.run(repair(keys, cursor=cursor))
        found.update(part.job_ids)
        cursor = part.cursor
        if cursor is None:
            return found


def _diff(one: State, other: State) -> dict[bytes, tuple[object, object]]:
    """Return the keys that differ between two states, with both values."""
    return {key: (one.get(key), other.get(key)) for key in sorted({*one, *other}) if one.get(key) != other.get(key)}
