"""State machine rules for lanes: administration, `take`, and clients of the base protocol."""

from typing import cast

import hypothesis.strategies as st
from hypothesis.stateful import rule

from echomq.protocol import Claimed, Empty, NewJob, Paused, Taken
from echomq.protocol.ack.calls import complete, release, retry
from echomq.protocol.claim.calls import gbclaim, gclaim, gwclaim, take, wake
from echomq.protocol.enqueue.calls import enqueue_many, genqueue
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.lanes.calls import depth, gdrain, glimit, gpause, greassign, gresume, gweight, lanes
from echomq.protocol.lanes.records import LaneInfo
from echomq.protocol.maintenance.calls import greap_group, promote
from echomq.protocol.queues.calls import set_concurrency
from tests.property import foreign
from tests.property.invariants import QueueView
from tests.property.machine import GROUPS, PARENTS, POOL, Machine, leases, limits, picks, run_or_reject
from tests.property.take_oracle import check_take, is_predictable
from tests.support.body import Body
from tests.support.state import HOUR, State

__all__ = ["LaneRules"]

attempt_limits = st.sampled_from([None, None, 1, 2])
groups = st.sampled_from(GROUPS)
sizes = st.integers(1, 5)
timekeepers = st.sampled_from([None, "worker-a", "worker-b"])
outcomes = st.sampled_from(["complete", "complete", "fail", "fail", "wait", "release"])
queued_wakeups = st.sampled_from([b"", b"1", b"3", b"100", b"beat"])


class LaneRules(Machine):
    """Rules that operate on the lanes in `GROUPS`."""

    # --- enqueueing ---------------------------------------------------------------------------------------------------

    @rule(job=st.sampled_from(POOL + PARENTS[:1]), lane=groups, max_attempts=attempt_limits)
    def genqueue(self, job: JobId, lane: str, max_attempts: int | None) -> None:
        self.step(genqueue(self.keys, job, b"g", lane=lane, max_attempts=max_attempts))

    @rule(batch=st.lists(st.tuples(st.sampled_from(POOL), st.sampled_from([None, *GROUPS])), min_size=2, max_size=6))
    def enqueue_many_into_lanes(self, batch: list[tuple[JobId, str | None]]) -> None:
        self.step(enqueue_many(self.keys, [NewJob(job, b"m", lane=lane) for job, lane in batch]))

    # --- claiming ---------------------------------------------------------------------------------------------------

    @rule(lease=leases, operation=st.sampled_from(["gclaim", "gwclaim", "gbclaim"]), max_attempts=st.integers(1, 3))
    def claim_from_lane(self, lease: int, operation: str, max_attempts: int) -> None:
        before = QueueView(self.keys, self.state)
        match operation:
            case "gclaim":
                claimed = self.step(gclaim(self.keys, lease_ms=lease * HOUR))
                served: object = (
                    (claimed,) if isinstance(claimed, Claimed) else () if isinstance(claimed, Empty) else claimed
                )
            case "gwclaim":
                served = self.step(gwclaim(self.keys, lease_ms=lease * HOUR))
            case _:
                served = self.step(gbclaim(self.keys, lease_ms=lease * HOUR, size=max_attempts))
        if isinstance(served, tuple):
            jobs = cast("tuple[Claimed, ...]", served)
            self.check_served(before, jobs)
            assert len({claimed.lane for claimed in jobs}) <= 1, "one turn served two lanes"
            if jobs and is_predictable(before):
                assert jobs[0].lane == before.ring()[0].decode(), "a lane was served out of turn"

    @rule(
        size=sizes,
        lease=leases,
        wakeups=queued_wakeups,
        timekeeper=timekeepers,
        park_ms=st.sampled_from([1_000, HOUR]),
        prefetch=st.booleans(),
    )
    def take(self, size: int, lease: int, wakeups: bytes, timekeeper: str | None, park_ms: int, prefetch: bool) -> None:
        self.checked_take(size, lease, wakeups, timekeeper, park_ms, prefetch=prefetch)

    def checked_take(
        self, size: int, lease: int, wakeups: bytes, timekeeper: str | None, park_ms: int, *, prefetch: bool = False
    ) -> tuple[Claimed, ...]:
        """Run `take`, check the verdict against the oracle, and return the jobs."""
        before = QueueView(self.keys, self.state)
        call = take(
            self.keys,
            lease_ms=lease * HOUR,
            size=size,
            wakeups=wakeups,
            timekeeper=timekeeper,
            park_ms=park_ms,
            prefetch=prefetch,
        )
        taken = self.step(call)
        if isinstance(taken, Paused):
            assert self.state == before.state, "take modified a paused queue"
        if not isinstance(taken, Taken):
            return ()
        after = QueueView(self.keys, self.state)
        self.check_served(before, taken.jobs)
        assert len(taken.jobs) <= size
        self.check_concurrency_limit(before, len(taken.jobs))
        self.check_wait(taken, size, park_ms)
        if is_predictable(before):
            check_take(before, after, size, taken)
            self.check_tokens(before, after, taken, wakeups)
        return taken.jobs

    @rule(batches=st.lists(st.tuples(sizes, outcomes, queued_wakeups), min_size=1, max_size=4))
    def work(self, batches: list[tuple[int, str, bytes]]) -> None:
        """Take jobs and acknowledge each immediately, like a worker."""
        for size, outcome, wakeups in batches:
            for claimed in self.checked_take(size, 1, wakeups, "worker-a", HOUR):
                self.acknowledge(claimed, outcome)
            if outcome == "fail":
                self.step(promote(self.keys, limit=100))

    def acknowledge(self, claimed: Claimed, outcome: str) -> None:
        match outcome:
            case "complete":
                self.step(complete(self.keys, claimed.job_id, claimed.token), may_delete=[claimed.job_id.encode()])
            case "fail":
                self.step(retry(self.keys, claimed.job_id, claimed.token, delay_ms=0, max_attempts=9, error="boom"))
            case "release":
                self.step(release(self.keys, claimed.job_id, claimed.token))
            case _:
                pass

    def check_served(self, before: QueueView, jobs: tuple[Claimed, ...]) -> None:
        """Assert that no job was served twice, from a paused lane, or beyond its lane's limit."""
        leased, after = before.members(self.keys.active), QueueView(self.keys, self.state)
        assert len({claimed.job_id for claimed in jobs}) == len(jobs), "a job was served twice"
        for claimed in jobs:
            assert claimed.job_id.encode() not in leased or claimed.job_id.encode() in self.reused_ids, (
                f"{claimed.job_id!r} was leased already"
            )
        for lane in {claimed.lane for claimed in jobs if claimed.lane is not None and not before.is_corrupt()}:
            group = lane.encode()
            limit = after.limit(group)
            assert not before.is_paused(group), f"the paused lane {lane} was served"
            assert limit is None or after.stored_in_flight(group) <= limit, (
                f"{lane} has {after.stored_in_flight(group)} in flight of {limit}"
            )

    def check_concurrency_limit(self, before: QueueView, count: int) -> None:
        """Assert that the claim respected the queue's concurrency limit."""
        concurrency_limit = before.concurrency_limit()
        in_flight = len(before.members(self.keys.active)) + count
        assert not count or concurrency_limit is None or in_flight <= concurrency_limit, (
            f"{in_flight} are in flight under {concurrency_limit}"
        )

    def check_wait(self, taken: Taken, size: int, park_ms: int) -> None:
        """Assert that the caller parks only when it has nothing to do, and no longer than requested."""
        if taken.more or len(taken.jobs) == size or taken.due:
            assert taken.wait_ms == 0
        if taken.more or len(taken.jobs) == size:
            assert not taken.due
        assert taken.wait_ms <= round(park_ms / HOUR)

    def check_tokens(self, before: QueueView, after: QueueView, taken: Taken, wakeups: bytes) -> None:
        """Assert that unused wake-ups are forwarded, and that no tokens remain when there is no work."""
        tokens_before, tokens_after = before.tokens(), after.tokens()
        if not taken.more:
            assert not tokens_after, "tokens remain although nothing can be served"
        elif tokens_before or not wakeups:
            assert tokens_after == tokens_before, "an unnecessary token was pushed"
        elif wakeups != b"beat":
            assert len(tokens_after) <= 2
            left = max(int(wakeups) - max(len(taken.jobs), 1), 0)
            assert sum(map(int, tokens_after)) == left, f"forwarded {tokens_after} for token {wakeups!r}"

    @rule(wakeups=st.sampled_from([1, 2, 1000]), timekeeper=timekeepers)
    def wake(self, wakeups: int, timekeeper: str | None) -> None:
        view = QueueView(self.keys, self.state)
        if view.is_corrupt():
            self.step(wake(self.keys, wakeups=wakeups, timekeeper=timekeeper))
            return
        servable = bool(view.ring() or view.members(self.keys.pending))
        ahead = (self.keys.schedule, self.keys.active, self.keys.schedules, self.keys.repeat)
        watched = any(view.members(key) for key in ahead)
        releases_watch = timekeeper is not None and view.timekeeper() == timekeeper.encode()
        leaves_jobs = timekeeper is not None and bool(view.members(self.keys.schedule))
        has_timers = bool(view.members(self.keys.throttled)) or leaves_jobs or (releases_watch and watched)
        wanted = self.keys.wake not in self.state and (servable or has_timers)
        assert self.step(wake(self.keys, wakeups=wakeups, timekeeper=timekeeper)) is wanted
        assert timekeeper is None or QueueView(self.keys, self.state).timekeeper() != timekeeper.encode()

    # --- administration -----------------------------------------------------------------------------------------------

    @rule(operation=st.sampled_from(["gpause", "gresume", "gresume"]), lane=groups)
    def pause_or_resume_lane(self, operation: str, lane: str) -> None:
        self.step((gpause if operation == "gpause" else gresume)(self.keys, lane))

    @rule(lane=groups, maximum=st.sampled_from([None, None, 1, 2, 3]))
    def glimit(self, lane: str, maximum: int | None) -> None:
        self.step(glimit(self.keys, lane, maximum))

    @rule(lane=groups, weight=st.sampled_from([None, 1, 2, 3]))
    def gweight(self, lane: str, weight: int | None) -> None:
        self.step(gweight(self.keys, lane, weight))

    @rule(maximum=st.sampled_from([None, None, 1, 2, 4]))
    def set_concurrency(self, maximum: int | None) -> None:
        self.step(set_concurrency(self.keys, maximum))

    @rule(pick=picks, lane=groups)
    def greassign(self, pick: int, lane: str) -> None:
        waiting = sorted(job for ids in QueueView(self.keys, self.state).lanes.values() for job in ids)
        job = JobId(waiting[pick % len(waiting)]) if waiting and pick < 15 else self.job(pick)
        self.step(greassign(self.keys, job, lane))

    @rule(lane=groups, limit=limits)
    def gdrain(self, lane: str, limit: int) -> None:
        waiting = self.members(self.keys.lane(lane))
        self.step(gdrain(self.keys, lane, limit=limit), may_delete=waiting)

    @rule(lane=groups, limit=limits, max_attempts=attempt_limits, span=st.integers(0, 2))
    def greap_group(self, lane: str, limit: int, max_attempts: int | None, span: int) -> None:
        self.advance_time(span)
        before = QueueView(self.keys, self.state)
        call = greap_group(self.keys, lane, limit=limit, max_attempts=max_attempts)
        self.compare(call.description, [run_or_reject(body, call) for body in self.bodies])
        self.count_expiry_failures(self.members(self.keys.dead) - before.members(self.keys.dead).keys())
        self.check(call.description, before, set())

    # --- reading ----------------------------------------------------------------------------------------------------

    @rule(limit=st.sampled_from([1, 2, 100]))
    def list_lanes(self, limit: int) -> None:
        """Each lane is listed once with accurate values. Live lanes come first, sorted; the rest are unordered."""
        view = QueueView(self.keys, self.state)
        registered = view.members(self.keys.lanes)  # A base client leaves a lane there when it ends its last job.
        listed = sorted(g for g in registered if view.lanes.get(g) or view.has_settings(g))
        live = len(listed)
        walks = [_list_all_lanes(body, self.keys, limit) for body in self.bodies]
        self.compare("lanes", [(walk[:live], frozenset(walk[live:])) for walk in walks])
        assert self.state == view.state
        names = [info.lane.encode() for info in walks[0]]
        assert len(set(names)) == len(names), f"a lane was listed twice: {names}"
        if view.is_corrupt():
            return
        assert names[:live] == listed, f"the live lanes are {listed}, but got {names}"
        known = {
            g
            for g in view.groups()
            if (g in view.ring() and g not in registered) or g in listed or view.has_settings(g)
        }
        assert set(names) == known, f"the lanes are {known}, but got {names}"
        for info in walks[0]:
            self.check_lane_info(view, info)

    def check_lane_info(self, view: QueueView, info: LaneInfo) -> None:
        group = info.lane.encode()
        waiting = view.lanes.get(group, frozenset())
        assert self.step(depth(self.keys, info.lane)) == len(waiting) == info.depth
        assert info.in_flight == view.stored_in_flight(group)
        assert info.limit == view.limit(group)
        assert info.weight == view.weight(group)
        assert info.paused is view.is_paused(group)
        assert info.oldest == min(map(JobId.from_server, waiting), default=None)

    # --- external changes ---------------------------------------------------------------------------------------------

    @rule(part=st.sampled_from([*foreign.CORRUPTION_TARGETS, *["restore"] * 5]), lane=groups)
    def corrupt_lane(self, part: str, lane: str) -> None:
        """Corrupt a lane key if this run allows it, or remove the corruption and run `repair`."""
        if b"" in QueueView(self.keys, self.state).fields(self.keys.group_limit) and part == "glimit":
            return  # Replacing `glimit` would delete the marker, which turns the lane limits off.
        if part != "restore" and self.allow_corruption:
            self.corrupted = True
            self.apply_external_change(foreign.corrupt_lane(self.keys, self.state, lane, part))
        elif self.corrupted:
            self.apply_external_change(foreign.remove_corruption(self.keys, self.state))
            self.repair()
            self.corrupted = QueueView(self.keys, self.state).is_corrupt()
            assert not self.corrupted
            self.unreliable_counts.update(group.encode() for group in GROUPS)
            self.check("repair", QueueView(self.keys, self.state), set())

    # --- clients of the base protocol ---------------------------------------------------------------------------------

    @rule(
        operation=st.sampled_from(
            ["genqueue", "genqueue", "gclaim", "gclaim", "complete", "reprocess", "limit", "pause", "resume"]
        ),
        pick=picks,
        lane=groups,
        number=st.integers(1, 2),
    )
    def foreign_operation(self, operation: str, pick: int, lane: str, number: int) -> None:
        keys, state = self.keys, self.state
        if self.corrupted or keys.throttled in state:  # A base client would put a throttled lane on the ring.
            return
        match operation:
            case "genqueue":
                self.foreign_enqueue(POOL[pick % len(POOL)], lane)
            case "gclaim":
                self.apply_external_change(foreign.gclaim(keys, state, self.now, number))
            case "complete":
                self.foreign_complete(pick)
            case "reprocess":
                self.apply_external_change(foreign.reprocess(keys, state, self.one_of(keys.dead, pick)))
            case "limit":
                self.apply_external_change(foreign.set_limit(keys, state, lane, number))
            case _:
                self.apply_external_change(
                    (foreign.pause_lane if operation == "pause" else foreign.resume_lane)(keys, state, lane)
                )

    def foreign_enqueue(self, job: JobId, lane: str) -> None:
        if job.encode() not in QueueView(self.keys, self.state).locations():
            self.apply_external_change(foreign.genqueue(self.keys, self.state, job, lane))

    def foreign_complete(self, pick: int) -> None:
        job = self.one_of(self.keys.active, pick)
        state: State = foreign.complete(self.keys, self.state, job)
        self.completed += state != self.state
        self.apply_external_change(state)


def _list_all_lanes(body: Body, keys: QueueKeys, limit: int) -> tuple[LaneInfo, ...]:
    """Page through all lanes. Cursors are specific to an implementation."""
    listed: list[LaneInfo] = []
    cursor: str | None = None
    for _ in range(50):
        page = body.run(lanes(keys, cursor=cursor, limit=limit))
        listed += page.lanes
        cursor = page.cursor
        if cursor is None:
            return tuple(listed)
    raise AssertionError("pagination did not terminate")
