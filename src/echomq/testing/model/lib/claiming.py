"""What becomes of the ids at the head of a ready set when a claim walks them (docs/wire.md, rules 2, 3 and 7).

Judging comes before taking, so that a refusal consumes nothing (W2). What is not served is collected meanwhile, and
sent where it belongs after the set has been left.

A lane, or the flat set, at its turn in a claim: what it serves is planned here and written afterwards.

How long a worker may park, and who watches for what is due meanwhile (docs/wire.md, `take`, 8).

One parked worker watches for the next instant at which something is due or lapses. The others may park for as long as
they offer, so that an idle queue costs one early riser, not all of them.
"""

import re
from contextlib import suppress
from dataclasses import dataclass, field
from math import ceil, inf
from typing import Final

from echomq.protocol.call import Reply
from echomq.testing.model.lib.jobs import Job, NoJob, bury_as_corrupt, inspect_job, make_ready
from echomq.testing.model.lib.lanes import KeyNames, Lane
from echomq.testing.model.lib.rotation import EntryKind, LaneName, ReadBudget, RetryInterleaver
from echomq.testing.model.lib.script import Script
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


@dataclass(slots=True)
class SkippedJobs:
    """What a claim passed over.

    `broken` are all ids that go to dead, in the order in which they were met; those whose row is sound are in `damaged`
    with the reason. `home` are jobs that stood in a set that is not theirs (W8). Ghosts are not kept.
    """

    corrupt_ids: list[bytes] = field(default_factory=list)
    corrupt_jobs: list[tuple[Job, CorruptDataError]] = field(default_factory=list)
    misplaced: list[Job] = field(default_factory=list)

    def relocate(self, script: Script) -> None:
        """Send each where it belongs."""
        for job_id in self.corrupt_ids:
            script.zset(b"dead").add(job_id, 0)
        for job, reason in self.corrupt_jobs:
            bury_as_corrupt(job, reason)
        for job in self.misplaced:
            make_ready(job)


def check_candidate(script: Script, job_id: bytes, group: bytes | None, passed: SkippedJobs) -> Job | None:
    """Return the job if it is one of the group's that can be served; else None, and `passed` has it.

    Raises `KeyTypeError` when the flat set, `wake` or dead, which it has to go to, is of another kind.
    """
    found = inspect_job(script, job_id)
    if found is NoJob.GHOST:
        return None
    if found is NoJob.CORRUPT:
        script.zset(b"dead")
        passed.corrupt_ids.append(job_id)
        return None
    assert isinstance(found, Job)
    damage = _damage(script, found, group)
    if damage is not None:
        script.zset(b"dead")
        passed.corrupt_ids.append(job_id)
        passed.corrupt_jobs.append((found, damage))
        return None
    if found.group != group:
        passed.misplaced.append(found)
        return None
    return found


def _damage(script: Script, job: Job, group: bytes | None) -> CorruptDataError | None:
    if job.group == group:
        try:
            job.row.require_int(b"attempts")
        except NotAnIntegerError as damage:
            return damage
    elif job.group is None:
        script.ready_set_for_insert(None)
    else:
        return script.lane(job.group).error
    return None


def is_fresh(job: Job) -> bool:
    """Whether none of a job's attempts counts. A counter that is no number counts as 0."""
    return (parse_int(job.token) or 0) <= (parse_int(job.row.get(b"unspent") or b"") or 0)


def peek_is_fresh(script: Script, job_id: bytes) -> bool:
    """Whether an id is taken for a fresh job in a search: what is no job is as well, and is met and passed over."""
    found = inspect_job(script, job_id)
    return is_fresh(found) if isinstance(found, Job) else True


def lease(active: ZSet, job: Job, until_ms: int) -> list[Reply]:
    """Put a job that has left its ready set in flight: [id, payload, token]."""
    token = job.row.increment(b"attempts", 1)
    job.row.set(b"state", b"active")
    active.add(job.id, until_ms)
    return [job.id, job.row.get(b"payload"), token]


def is_queue_paused(script: Script) -> bool:
    """Whether the queue is paused: the pause gate inside a claim (W33)."""
    return b"paused" in script.space.hash(script.names.key(b"meta"))


MAX_WEIGHT: Final = 1000
"""The greatest weight, and the most that is left of a turn, whatever another program wrote."""


@dataclass(slots=True)
class ReadySetCursor:
    """See `rota.Stall`. `served` are the jobs that it has served so far; `log` has those of all stalls, in order."""

    script: Script
    group: LaneName
    ready: ZSet
    lane: Lane | None
    weight: int
    passed: SkippedJobs
    log: list[tuple[LaneName, Job]]
    line: RetryInterleaver = field(init=False)
    served: list[Job] = field(init=False, default_factory=list)
    _ids: tuple[bytes, ...] = field(init=False)
    _jobs: dict[int, Job] = field(init=False, default_factory=dict)
    _gone: list[bytes] = field(init=False, default_factory=list)
    """What is no job of this lane."""

    def __post_init__(self) -> None:
        self._ids = self.ready.heads(len(self.ready))
        self.line = RetryInterleaver(
            len(self._ids), self._look, lambda place: peek_is_fresh(self.script, self._ids[place])
        )

    @property
    def is_damaged(self) -> bool:
        """A damaged lane has no stall of this kind."""
        return False

    @property
    def servable(self) -> int:
        """How many it could serve on."""
        seats = self.line.waiting
        if self.lane is not None and self.lane.limit is not None:
            seats = min(seats, self.lane.limit - self.lane.before.in_flight - len(self.served))
        return 0 if self.lane is not None and self.lane.paused else max(seats, 0)

    def serve(self, most: int, reads: ReadBudget) -> int:
        """Plan up to so many jobs more, and say how many."""
        jobs = [self._jobs[place] for place in self.line.serve(min(most, self.servable), reads)]
        self.served += jobs
        self.log += ((self.group, job) for job in jobs)
        return len(jobs)

    def leave(self) -> None:
        """Write that what was served and what was passed over is not here any more, and what is in flight."""
        for job_id in (*self._gone, *(job.id for job in self.served)):
            self.ready.remove(job_id)
        if self.lane is not None and self.served:
            self.lane.fly(len(self.served))

    def _look(self, place: int) -> EntryKind:
        job = check_candidate(self.script, self._ids[place], self.group, self.passed)
        if job is None:
            self._gone.append(self._ids[place])
            return EntryKind.INVALID
        self._jobs[place] = job
        return EntryKind.FRESH if is_fresh(job) else EntryKind.RETRY


@dataclass(frozen=True, slots=True)
class CorruptLaneCursor:
    """The stall of a damaged lane: it serves nothing."""

    is_damaged: bool = True
    weight: int = 1
    servable: int = 0

    def serve(self, most: int, reads: ReadBudget) -> int:
        """Serve nothing."""
        return 0


def open_cursor(
    script: Script, group: LaneName, passed: SkippedJobs, log: list[tuple[LaneName, Job]]
) -> ReadySetCursor | CorruptLaneCursor:
    """Open the stall of a lane that a claim meets on the ring, or of the flat set. It adds to `passed` and `log`."""
    if group is None:
        return ReadySetCursor(script, None, script.zset(b"pending"), None, 1, passed, log)
    lane = script.visit_lane(group)
    if lane.ready is None or lane.error is not None:
        return CorruptLaneCursor()
    return ReadySetCursor(script, group, lane.ready, lane, lane_weight(script, group), passed, log)


def lane_weight(script: Script, group: bytes) -> int:
    """Return how many jobs a lane serves in one turn, 1 to 1000: a weight that is no number of at least 1 is 1."""
    try:
        weight = parse_int(script.space.hash(script.names.key(b"gweight")).get(group) or b"")
    except CorruptDataError:
        return 1
    return min(weight, MAX_WEIGHT) if weight is not None and weight >= 1 else 1


REPEATS_MS: Final = 60_000
"""How long what repeats counts as due: what nobody could fire until then keeps nobody from parking."""

GRACE_MS: Final = 1000
"""How long a watch outlives its instant."""

_WATCH: Final = re.compile(rb"(\S+) ([0-9]+)")
"""Who watches, and until which instant in ms."""


def prepare_park(space: Keyspace, names: KeyNames, watcher: bytes) -> float:
    """Return when something is due or lapses next, in ms, infinity for never; before anything is written.

    Raises `KeyTypeError` for a key that `park` reads or writes.
    """
    if watcher:
        space.string(names.key(b"watch"))
    return _next_instant(space, names)


def park(space: Keyspace, names: KeyNames, watcher: bytes, instant: float, park_ms: int) -> tuple[int, int]:
    """Return whether something is due now, 1 or 0, and for how long the caller may park in ms.

    `instant` is when something is due or lapses next. The caller may have become the watcher, if it has a name.
    """
    now_ms = space.now_ms
    if instant <= now_ms:
        return 1, 0
    if instant - now_ms > park_ms:
        return 0, park_ms
    until_ms = ceil(instant)
    if watcher:
        key = space.string(names.key(b"watch"))
        # What stands there in another form, or for an instant that is past, is nobody's watch.
        found = _WATCH.fullmatch(key.get() or b"")
        if found is not None and found[1] != watcher and now_ms < int(found[2]) <= until_ms:
            return 0, park_ms
        key.set(b"%b %d" % (watcher, until_ms))
        key.expire_in(until_ms + GRACE_MS - now_ms)
    return 0, until_ms - now_ms


def owned_watch(space: Keyspace, names: KeyNames, watcher: bytes) -> String | None:
    """Return the watch if it is this watcher's. Raises `KeyTypeError`."""
    key = space.string(names.key(b"watch"))
    return key if (key.get() or b"").startswith(watcher + b" ") else None


def has_deadlines(space: Keyspace, names: KeyNames) -> bool:
    """Whether anything is due or lapses at some time, or repeats. Raises `KeyTypeError`."""
    return bool(space.zset(names.key(b"schedule"))) | bool(space.zset(names.key(b"active"))) | bool(_runs(space, names))


def _next_instant(space: Keyspace, names: KeyNames) -> float:
    """Return when something is due or lapses next, in ms; infinity when nothing ever does."""
    firsts = [space.zset(names.key(name)).pairs()[:1] for name in (b"schedule", b"active")]
    runs = [run for run in _runs(space, names) if run >= space.now_ms - REPEATS_MS]
    return min([score for first in firsts for _, score in first] + runs, default=inf)


def _runs(space: Keyspace, names: KeyNames) -> list[float]:
    """Return the next runs of what repeats, ours and other speakers', never of a key of another kind."""
    runs: list[float] = []
    for name in (b"schedules", b"repeat"):
        with suppress(KeyTypeError):
            runs.extend(score for _, score in space.zset(names.key(name)).pairs())
    return runs
