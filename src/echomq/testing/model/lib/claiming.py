"""Helpers for claims: checking candidates, iterating over ready sets, and deciding how long a worker may park."""

import re
from contextlib import suppress
from dataclasses import dataclass, field
from math import ceil, inf
from typing import Final

from echomq.protocol.call import Reply
from echomq.testing.model.lib.jobs import Job, NoJob, bury_as_corrupt, inspect_job, make_ready
from echomq.testing.model.lib.lanes import KeyNames, Lane
from echomq.testing.model.lib.rotation import EntryKind, LaneName, ReadBudget, RetryInterleaver
from echomq.testing.model.lib.script import ScriptRun
from echomq.testing.model.store.base import CorruptDataError, KeyTypeError, NotAnIntegerError, parse_int
from echomq.testing.model.store.keyspace import Keyspace
from echomq.testing.model.store.types import String, ZSet

__all__ = [
    "MAX_WEIGHT",
    "CorruptLaneCursor",
    "ReadySetCursor",
    "SkippedJobs",
    "check_candidate",
    "has_deadlines",
    "is_fresh",
    "is_queue_paused",
    "lane_weight",
    "lease",
    "open_cursor",
    "owned_watch",
    "park",
    "peek_is_fresh",
    "prepare_park",
]

MAX_WEIGHT: Final = 1000
"""Stored weights and partial turns are clamped to this value."""

OVERDUE_SCHEDULE_MS: Final = 60_000
"""Schedules overdue by more than this are ignored, so that one that no worker can fire does not prevent parking."""

WATCH_GRACE_MS: Final = 1000
"""How long the `watch` key outlives its deadline."""

_WATCH: Final = re.compile(rb"(\S+) ([0-9]+)")
"""The value of the `watch` key: a worker's name and its deadline in Unix ms."""


@dataclass(slots=True)
class SkippedJobs:
    """Ids that a claim removed from a ready set without serving them. Ghosts are simply dropped.

    Attributes:
        corrupt_ids: Every id to dead-letter, in the order encountered.
        corrupt_jobs: Those of them whose row is writable, with the error to record.
        misplaced: Jobs that belong in a different lane or in the flat set.
    """

    corrupt_ids: list[bytes] = field(default_factory=list)
    corrupt_jobs: list[tuple[Job, CorruptDataError]] = field(default_factory=list)
    misplaced: list[Job] = field(default_factory=list)

    def relocate(self, script: ScriptRun) -> None:
        """Dead-letter the corrupt jobs and move the misplaced ones to their own ready sets."""
        for job_id in self.corrupt_ids:
            script.zset(b"dead").add(job_id, 0)
        for job, reason in self.corrupt_jobs:
            bury_as_corrupt(job, reason)
        for job in self.misplaced:
            make_ready(job)


def check_candidate(script: ScriptRun, job_id: bytes, group: bytes | None, skipped: SkippedJobs) -> Job | None:
    """Return the job if it can be served from this lane. Otherwise record it in `skipped` and return None.

    Raises `KeyTypeError` if a key needed to relocate the job has the wrong type.
    """
    found = inspect_job(script, job_id)
    if found is NoJob.GHOST:
        return None
    if found is NoJob.CORRUPT:
        script.zset(b"dead")  # Validate before writing.
        skipped.corrupt_ids.append(job_id)
        return None
    assert isinstance(found, Job)
    error = _find_corruption(script, found, group)
    if error is not None:
        script.zset(b"dead")  # Validate before writing.
        skipped.corrupt_ids.append(job_id)
        skipped.corrupt_jobs.append((found, error))
        return None
    if found.group != group:
        skipped.misplaced.append(found)
        return None
    return found


def _find_corruption(script: ScriptRun, job: Job, group: bytes | None) -> CorruptDataError | None:
    if job.group == group:
        try:
            job.row.require_int(b"attempts")  # Validate before writing.
        except NotAnIntegerError as error:
            return error
    elif job.group is None:
        script.ready_set_for_insert(None)  # Validate before writing.
    else:
        return script.lane(job.group).error
    return None


def is_fresh(job: Job) -> bool:
    """Return whether the job has no counted attempts. Invalid counters read as 0."""
    return (parse_int(job.token) or 0) <= (parse_int(job.row.get(b"unspent") or b"") or 0)


def peek_is_fresh(script: ScriptRun, job_id: bytes) -> bool:
    """Like `is_fresh`, but true for ghosts and corrupt rows, so that the claim reaches and removes them."""
    found = inspect_job(script, job_id)
    return is_fresh(found) if isinstance(found, Job) else True


def lease(active: ZSet, job: Job, until_ms: int) -> list[Reply]:
    """Lease a job that was removed from its ready set, and return [id, payload, token]."""
    token = job.row.increment(b"attempts", 1)
    job.row.set(b"state", b"active")
    active.add(job.id, until_ms)
    return [job.id, job.row.get(b"payload"), token]


def is_queue_paused(script: ScriptRun) -> bool:
    """Return whether the queue is paused."""
    return b"paused" in script.space.hash(script.names.key(b"meta"))


@dataclass(slots=True)
class ReadySetCursor:
    """A `LaneCursor` over a lane or the flat set. `serve` only selects jobs; `commit` writes.

    `served` holds this cursor's jobs. `log` is shared by all cursors of the call and records the serving order.
    """

    script: ScriptRun
    group: LaneName
    ready: ZSet
    lane: Lane | None
    weight: int
    skipped: SkippedJobs
    log: list[tuple[LaneName, Job]]
    interleaver: RetryInterleaver = field(init=False)
    served: list[Job] = field(init=False, default_factory=list)
    _ids: tuple[bytes, ...] = field(init=False)
    _jobs: dict[int, Job] = field(init=False, default_factory=dict)
    _discarded: list[bytes] = field(init=False, default_factory=list)
    """Ids to remove without serving them."""

    def __post_init__(self) -> None:
        self._ids = self.ready.first_members(len(self.ready))
        self.interleaver = RetryInterleaver(
            len(self._ids),
            self._classify,
            lambda position: peek_is_fresh(self.script, self._ids[position]),
            self._priority_end,
        )

    @property
    def is_corrupt(self) -> bool:
        """Always false; see `CorruptLaneCursor`."""
        return False

    @property
    def servable(self) -> int:
        """The number of further jobs that the lane's depth and limits allow."""
        slots = self.interleaver.waiting
        if self.lane is not None:
            slots = min(slots, self.lane.before.servable - len(self.served))
        return max(slots, 0)

    def serve(self, maximum: int, budget: ReadBudget) -> int:
        """Select up to `maximum` more jobs and return how many."""
        jobs = [self._jobs[position] for position in self.interleaver.serve(min(maximum, self.servable), budget)]
        self.served += jobs
        self.log += ((self.group, job) for job in jobs)
        return len(jobs)

    def commit(self) -> None:
        """Remove the served and skipped ids from the set and update the in-flight counter."""
        for job_id in (*self._discarded, *(job.id for job in self.served)):
            self.ready.remove(job_id)
        if self.lane is not None and self.served:
            self.lane.adjust_in_flight(len(self.served))

    def _priority_end(self, position: int) -> int:
        score = self.ready.score(self._ids[position])
        assert score is not None
        return len(self.ready.up_to(score, len(self._ids)))

    def _classify(self, position: int) -> EntryKind:
        job = check_candidate(self.script, self._ids[position], self.group, self.skipped)
        if job is None:
            self._discarded.append(self._ids[position])
            return EntryKind.INVALID
        self._jobs[position] = job
        return EntryKind.FRESH if is_fresh(job) else EntryKind.RETRY


@dataclass(frozen=True, slots=True)
class CorruptLaneCursor:
    """A `LaneCursor` over a corrupt lane."""

    is_corrupt: bool = True
    weight: int = 1
    servable: int = 0

    def serve(self, maximum: int, budget: ReadBudget) -> int:
        """Serve nothing."""
        return 0


def open_cursor(
    script: ScriptRun, group: LaneName, skipped: SkippedJobs, log: list[tuple[LaneName, Job]]
) -> ReadySetCursor | CorruptLaneCursor:
    """Open a cursor over a lane or the flat set. The cursor appends to `skipped` and `log`."""
    if group is None:
        return ReadySetCursor(script, None, script.zset(b"pending"), None, 1, skipped, log)
    lane = script.visit_lane(group)
    if lane.ready is None or lane.error is not None:
        return CorruptLaneCursor()
    return ReadySetCursor(script, group, lane.ready, lane, lane_weight(script, group), skipped, log)


def lane_weight(script: ScriptRun, group: bytes) -> int:
    """Return a lane's weight, from 1 to 1000. A missing or invalid weight is 1."""
    try:
        weight = parse_int(script.space.hash(script.names.key(b"gweight")).get(group) or b"")
    except CorruptDataError:
        return 1
    return min(weight, MAX_WEIGHT) if weight is not None and weight >= 1 else 1


def prepare_park(space: Keyspace, names: KeyNames, watcher: bytes) -> float:
    """Validate the keys that `park` uses, and return the next deadline in Unix ms (infinity if there is none).

    Raises `KeyTypeError`.
    """
    if watcher:
        space.string(names.key(b"watch"))  # Validate before writing.
    return _next_deadline(space, names)


def park(space: Keyspace, names: KeyNames, watcher: bytes, deadline_ms: float, park_ms: int) -> tuple[int, int]:
    """Return whether something is due now (1 or 0), and how many ms the caller may park.

    `deadline_ms` is the next due time or lease expiry. Only one parked worker, the watcher, wakes up for it; the others
    park for their full `park_ms`. A caller that passes its name may become the watcher.
    """
    now_ms = space.now_ms
    if deadline_ms <= now_ms:
        return 1, 0
    if deadline_ms - now_ms > park_ms:
        return 0, park_ms
    until_ms = ceil(deadline_ms)
    if watcher:
        key = space.string(names.key(b"watch"))
        # A malformed or outdated watch is taken over.
        found = _WATCH.fullmatch(key.get() or b"")
        if found is not None and found[1] != watcher and now_ms < int(found[2]) <= until_ms:
            return 0, park_ms
        key.set(b"%b %d" % (watcher, until_ms))
        key.expire_in(until_ms + WATCH_GRACE_MS - now_ms)
    return 0, until_ms - now_ms


def owned_watch(space: Keyspace, names: KeyNames, watcher: bytes) -> String | None:
    """Return the `watch` key if `watcher` owns it. Raises `KeyTypeError`."""
    key = space.string(names.key(b"watch"))
    return key if (key.get() or b"").startswith(watcher + b" ") else None


def has_deadlines(space: Keyspace, names: KeyNames) -> bool:
    """Return whether the queue has any scheduled job, lease, schedule or throttled lane. Raises `KeyTypeError`."""
    return (
        bool(space.zset(names.key(b"schedule")))
        | bool(space.zset(names.key(b"active")))
        | bool(_next_runs(space, names))
        | bool(ScriptRun(space, names).throttled)
    )


def _next_deadline(space: Keyspace, names: KeyNames) -> float:
    """Return the next due time or lease expiry in Unix ms, or infinity."""
    heads = [space.zset(names.key(name)).pairs()[:1] for name in (b"schedule", b"active")]
    runs = [run for run in _next_runs(space, names) if run >= space.now_ms - OVERDUE_SCHEDULE_MS]
    return min([score for head in heads for _, score in head] + runs, default=inf)


def _next_runs(space: Keyspace, names: KeyNames) -> list[float]:
    """Return the next runs of all schedules and repeatable jobs, ignoring keys of the wrong type."""
    runs: list[float] = []
    for name in (b"schedules", b"repeat"):
        with suppress(KeyTypeError):
            runs.extend(score for _, score in space.zset(names.key(name)).pairs())
    return runs
