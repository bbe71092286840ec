"""The complete state machine: job life cycle rules, plus the inherited lane and schedule rules.

`machine` defines what is checked after each step. A worker crash needs no rule: it is a lease that is never
acknowledged.
"""

from collections.abc import Callable
from typing import cast

import hypothesis.strategies as st
from hypothesis.stateful import initialize, rule

from echomq.protocol import Claimed, Completion, NewJob
from echomq.protocol.ack.calls import bury, complete, complete_many, delay, release, retry
from echomq.protocol.attempt.calls import (
    add_log,
    extend,
    extend_many,
    get_attempt_info,
    mark_started,
    update_progress,
)
from echomq.protocol.call import Call
from echomq.protocol.claim.calls import claim, take
from echomq.protocol.claim.records import Taken
from echomq.protocol.enqueue.calls import enqueue, enqueue_at, enqueue_in, enqueue_many
from echomq.protocol.ids import JobId
from echomq.protocol.jobs.calls import cancel, promote_now, remove, reprocess, reschedule, update_data
from echomq.protocol.keys import QueueKeys
from echomq.protocol.lanes.calls import waiting
from echomq.protocol.maintenance.calls import promote, purge, reap
from echomq.protocol.queries.calls import browse, counts, get_job, get_state, logs
from echomq.protocol.queues.calls import drain, pause, resume
from echomq.protocol.results.calls import get_result, watch_many
from echomq.protocol.states import SetName
from echomq.protocol.steps.calls import save_step
from echomq.protocol.steps.records import NewRecord, RecordKind
from tests.property import foreign
from tests.property.combination_rules import CombinationRules
from tests.property.invariants import QueueView
from tests.property.machine import GROUPS, PARENTS, POOL, holders, leases, limits, picks, run_or_reject
from tests.property.priority_rules import priorities
from tests.property.schedule_rules import ScheduleRules
from tests.support.features import has_feature
from tests.support.state import HOUR, State

__all__ = ["LockStep"]

ids = st.sampled_from(POOL + PARENTS[:1])
hours = st.integers(0, 2)
policies = st.sampled_from([b"fp", b"id"])
attempt_limits = st.sampled_from([None, 1, 2, 3])
optional_lanes = st.sampled_from([None, *GROUPS])
locks = st.sampled_from(["string", *(["field"] if has_feature("field_ttl") else []), "field without a TTL"])


class LockStep(CombinationRules, ScheduleRules):
    """A random sequence of operations, applied to several implementations in lockstep."""

    @initialize(
        kind=st.sampled_from(["flat", "lane", "lanes", "lanes", "flow", "flow"]),
        policy=policies,
        nested=st.booleans(),
        settings=st.lists(st.sampled_from([None, 2, 3]), min_size=6, max_size=6),
        allow_corruption=st.sampled_from([False, False, False, True]),
        ranks=st.just([0]) | st.lists(priorities, min_size=2, max_size=4),
    )
    def populate(
        self,
        kind: str,
        policy: bytes,
        nested: bool,
        settings: list[int | None],
        allow_corruption: bool,
        ranks: list[int],
    ) -> None:
        self.allow_corruption = allow_corruption
        if kind == "flow":
            self.add_flow(POOL[:2], policy, nested)
        elif kind != "flat":
            lanes = GROUPS[:1] if kind == "lane" else GROUPS
            waiting = [
                NewJob(job, b"b", None, lanes[n % len(lanes)], ranks[n % len(ranks)]) for n, job in enumerate(POOL[:9])
            ]
            self.step(enqueue_many(self.keys, waiting))
            for lane, weight, limit in zip(GROUPS, settings[:3], settings[3:], strict=True):
                self.gweight(lane, weight)
                self.glimit(lane, limit)
        flat = [NewJob(job, b"b", priority=ranks[n % len(ranks)]) for n, job in enumerate(POOL[8:12])]
        self.step(enqueue_many(self.keys, flat))

    # --- enqueueing ---------------------------------------------------------------------------------------------------

    @rule(job=ids, max_attempts=attempt_limits)
    def enqueue(self, job: JobId, max_attempts: int | None) -> None:
        self.step(enqueue(self.keys, job, b"e", max_attempts=max_attempts))

    @rule(batch=st.lists(ids, min_size=1, max_size=4), max_attempts=attempt_limits)
    def enqueue_many(self, batch: list[JobId], max_attempts: int | None) -> None:
        self.step(enqueue_many(self.keys, [NewJob(job, b"m", max_attempts) for job in batch]))

    @rule(job=ids, delay=hours, max_attempts=attempt_limits, lane=optional_lanes)
    def enqueue_in(self, job: JobId, delay: int, max_attempts: int | None, lane: str | None) -> None:
        self.step(enqueue_in(self.keys, job, b"s", delay_ms=delay * HOUR, max_attempts=max_attempts, lane=lane))

    @rule(job=ids, offset=st.integers(-1, 2), lane=optional_lanes)
    def enqueue_at(self, job: JobId, offset: int, lane: str | None) -> None:
        self.step_at(offset, lambda at_ms: enqueue_at(self.keys, job, b"a", at_ms=at_ms, lane=lane))

    # --- claiming ---------------------------------------------------------------------------------------------------

    @rule(lease=leases)
    def claim(self, lease: int) -> None:
        leased = self.members(self.keys.active)
        verdict = self.step(claim(self.keys, lease_ms=lease * HOUR))
        if isinstance(verdict, Claimed):
            assert verdict.job_id.encode() not in leased or verdict.job_id.encode() in self.reused_ids, (
                f"{verdict.job_id!r} was leased already"
            )

    @rule(lease=leases, size=st.sampled_from([1, 2, 5]))
    def claim_batch(self, lease: int, size: int) -> None:
        before, leased = QueueView(self.keys, self.state), self.members(self.keys.active)
        verdict = self.step(take(self.keys, lease_ms=lease * HOUR, size=size))
        if isinstance(verdict, Taken):
            self.check_concurrency_limit(before, len(verdict.jobs))
            for claimed in verdict.jobs:
                assert claimed.job_id.encode() not in leased or claimed.job_id.encode() in self.reused_ids, (
                    f"{claimed.job_id!r} was leased already"
                )

    # --- acknowledging ------------------------------------------------------------------------------------------------

    @rule(choice=holders, ttl=st.sampled_from([None, 1, 2]))
    def complete(self, choice: tuple[int, int], ttl: int | None) -> None:
        ttl_ms = None if ttl is None else ttl * HOUR
        self.step(
            complete(self.keys, *self.holder(choice), result=b"r", result_ttl_ms=ttl_ms),
            may_delete=[self.holder(choice)[0].encode()],
        )

    @rule(batch=st.lists(holders, min_size=1, max_size=4), ttl=st.sampled_from([None, 1]))
    def complete_many(self, batch: list[tuple[int, int]], ttl: int | None) -> None:
        ttl_ms = None if ttl is None else ttl * HOUR
        items = [Completion(*self.holder(choice), result=b"m", result_ttl_ms=ttl_ms) for choice in batch]
        self.step(complete_many(self.keys, items), may_delete=[item.job_id.encode() for item in items])

    @rule(choice=holders, delay=hours, max_attempts=st.integers(0, 3), crashed=st.booleans())
    def retry(self, choice: tuple[int, int], delay: int, max_attempts: int, crashed: bool) -> None:
        self.step(
            retry(
                self.keys,
                *self.holder(choice),
                delay_ms=delay * HOUR,
                crashed=crashed,
                max_attempts=max_attempts,
                error=f"boom {max_attempts}",
            )
        )

    @rule(choice=holders, end=st.booleans())
    def checkpoint_and_bury(self, choice: tuple[int, int], end: bool) -> None:
        self.step(save_step(self.keys, *self.holder(choice), NewRecord("checkpoint", RecordKind.CHECKPOINT, b"half")))
        if end:
            self.step(bury(self.keys, *self.holder(choice), error="fatal"))

    @rule(pick=picks, batch=st.lists(picks, min_size=1, max_size=4))
    def cancel(self, pick: int, batch: list[int]) -> None:
        job = self.job(pick)
        self.step(cancel(self.keys, job, reason="why"), may_delete=[job.encode()])
        self.step(get_attempt_info(self.keys, [job, *(self.job(other) for other in batch)]))

    @rule(batch=st.lists(picks, min_size=1, max_size=5), listener=st.sampled_from(["me", "you"]))
    def watch(self, batch: list[int], listener: str) -> None:
        self.watch_jobs(listener, [self.job(pick) for pick in batch])

    @rule(choice=holders, fresh=st.booleans())
    def fail_and_reprocess(self, choice: tuple[int, int], fresh: bool) -> None:
        """Fail, reprocess and reclaim a job. A flow child must still be counted only once."""
        job, token = self.holder(choice)
        self.step(retry(self.keys, job, token, delay_ms=0, max_attempts=0, error="fatal"))
        self.step(reprocess(self.keys, job, reset_attempts=fresh))
        self.step(take(self.keys, lease_ms=HOUR, size=5))

    @rule(choice=holders, unstarted=st.booleans())
    def release(self, choice: tuple[int, int], unstarted: bool) -> None:
        self.step(release(self.keys, *self.holder(choice), unstarted=unstarted))

    @rule(choice=holders, due=hours, uncounted=st.booleans(), unknown=st.sampled_from([None, 1, 2]))
    def delay(self, choice: tuple[int, int], due: int, uncounted: bool, unknown: int | None) -> None:
        call = delay(
            self.keys, *self.holder(choice), delay_ms=due * HOUR, uncounted=uncounted, unknown_deferrals=unknown
        )
        self.step(call)

    @rule(choice=holders, lease=leases)
    def extend(self, choice: tuple[int, int], lease: int) -> None:
        leased = self.members(self.keys.active)
        self.step(extend(self.keys, *self.holder(choice), lease_ms=lease * HOUR))
        assert self.members(self.keys.active) == leased, "extend leased an inactive job"

    @rule(batch=st.lists(holders, min_size=1, max_size=4), lease=leases)
    def extend_many(self, batch: list[tuple[int, int]], lease: int) -> None:
        leased = self.members(self.keys.active)
        self.step(extend_many(self.keys, [self.holder(choice) for choice in batch], lease_ms=lease * HOUR))
        assert self.members(self.keys.active) == leased, "extend leased an inactive job"

    # --- maintenance --------------------------------------------------------------------------------------------------

    @rule(limit=limits, span=hours)
    def promote(self, limit: int, span: int) -> None:
        self.advance_time(span)
        self.step(promote(self.keys, limit=limit))

    @rule(limit=limits, max_attempts=attempt_limits, span=hours, crashes=attempt_limits)
    def reap(self, limit: int, max_attempts: int | None, span: int, crashes: int | None) -> None:
        self.advance_time(span)
        self.step(reap(self.keys, limit=limit, max_attempts=max_attempts, max_crashes=crashes))

    @rule(choice=holders)
    def mark_started(self, choice: tuple[int, int]) -> None:
        self.step(mark_started(self.keys, [self.holder(choice)]))

    @rule(pick=picks, offset=st.integers(-1, 2))
    def move_scheduled_job(self, pick: int, offset: int) -> None:
        job = self.one_of(self.keys.schedule, pick)
        if offset < 0:
            self.step(promote_now(self.keys, job))
        elif pick % 2:
            self.step(reschedule(self.keys, job, delay_ms=offset * HOUR))
        else:
            self.step_at(offset - 1, lambda at_ms: reschedule(self.keys, job, at_ms=at_ms))

    @rule(pick=picks, fresh=st.booleans())
    def reprocess(self, pick: int, fresh: bool) -> None:
        self.step(reprocess(self.keys, self.one_of(self.keys.dead, pick), reset_attempts=fresh))

    @rule(age=hours, limit=limits, pick=picks)
    def purge(self, age: int, limit: int, pick: int) -> None:
        dead = self.members(self.keys.dead)
        self.step(purge(self.keys, age_ms=age * HOUR, limit=limit, after=self.cursor(pick)), may_delete=dead)

    def watch_jobs(self, listener: str, jobs: list[JobId]) -> None:
        """Compare only the verdict types, because completion times differ between implementations."""
        before = QueueView(self.keys, self.state)
        verdicts = [run_or_reject(body, watch_many(self.keys, listener, jobs)) for body in self.bodies]
        kinds = [
            [type(claimed) for claimed in verdict] if isinstance(verdict, tuple) else verdict for verdict in verdicts
        ]
        self.compare("watch_many", kinds)
        self.check("watch_many", before, set())

    def cursor(self, pick: int) -> JobId | None:
        return POOL[pick % 3] if pick > 10 else None

    @rule(
        pick=picks,
        limit=limits,
        operation=st.sampled_from(["remove", "drain", "drain all", "pause", "resume", "resume"]),
    )
    def operate(self, pick: int, limit: int, operation: str) -> None:
        match operation:
            case "remove":
                job = self.job(pick)
                self.step(remove(self.keys, job), may_delete=[job.encode()])
            case "pause":
                self.step(pause(self.keys))
            case "resume":
                self.step(resume(self.keys))
            case _:
                waiting = self.members(self.keys.pending, self.keys.schedule)
                self.step(drain(self.keys, schedule=operation == "drain all", limit=limit), may_delete=waiting)

    @rule(pick=picks)
    def orphan_and_repair(self, pick: int) -> None:
        """Remove an ungrouped job from its set; `repair` must restore exactly that job."""
        job = self.job(pick)
        view = QueueView(self.keys, self.state)
        row = view.jobs.get(job.encode())
        if row is None or b"group" in row or row[b"state"] == b"awaiting_children" or self.reused_ids or self.corrupted:
            return
        self.apply_external_change(foreign.orphan(self.keys, self.state, job))
        assert self.repair() == {job}
        self.check("repair", view, set())

    # --- data and reading -------------------------------------------------------------------------------------------

    @rule(choice=holders, fenced=st.booleans())
    def write(self, choice: tuple[int, int], fenced: bool) -> None:
        job, current_token = self.holder(choice)
        token = current_token if fenced else None
        self.step(update_data(self.keys, job, b"d", token=token))
        self.step(update_progress(self.keys, job, b"50%", token=token))
        self.step(add_log(self.keys, job, b"line", keep=2, token=token))

    @rule(pick=picks, name=st.sampled_from(list(SetName)))
    def read(self, pick: int, name: SetName) -> None:
        before, job = self.state, self.last_completed if self.last_completed and pick % 4 == 0 else self.job(pick)
        for call in (
            get_job(self.keys, job),
            get_state(self.keys, job),
            get_result(self.keys, job),
            logs(self.keys, job),
        ):
            self.step(cast("Call[object]", call))
        self.step(counts(self.keys))
        self.step(waiting(self.keys))
        self.step(browse(self.keys, name, limit=100))
        assert self.state == before

    # --- time and external changes ------------------------------------------------------------------------------------

    @rule(span=leases)
    def wait(self, span: int) -> None:
        self.advance_time(span)

    @rule(
        children=st.lists(st.sampled_from(POOL), min_size=1, max_size=3, unique=True),
        policy=policies,
        nested=st.booleans(),
    )
    def add_flow(self, children: list[JobId], policy: bytes, nested: bool) -> None:
        if not {job.encode() for job in (PARENTS[0], *children)} & QueueView(self.keys, self.state).locations().keys():
            grandparent = PARENTS[1] if nested else None
            self.apply_external_change(
                foreign.add_flow(self.keys, self.state, PARENTS[0], children, policy, grandparent)
            )

    @rule(pick=picks, how=st.sampled_from([foreign.delete_row, foreign.write_partial_row, foreign.corrupt_row]))
    def corrupt_job(self, pick: int, how: Callable[[QueueKeys, State, JobId], State]) -> None:
        job = self.job(pick)
        row = QueueView(self.keys, self.state).jobs.get(job.encode())
        if row is None and how is foreign.corrupt_row:
            return
        if row is not None and b"group" in row:
            self.unreliable_counts.add(row[b"group"])
        self.apply_external_change(how(self.keys, self.state, job))

    @rule(how=st.sampled_from(["dependencies", "processed", "failed", "unsuccessful", "restore", "restore", "restore"]))
    def corrupt_parent(self, how: str) -> None:
        self.apply_external_change(foreign.corrupt_parent(self.keys, self.state, PARENTS[0], how))

    @rule(pick=picks, how=locks)
    def lock(self, pick: int, how: str) -> None:
        self.apply_external_change(foreign.lock(self.keys, self.state, self.job(pick), how))
