# Generated from ../_async/lanes.py by tools/generate_sync.py. Do not edit.
"""The lanes of one queue: the lane verbs for asyncio.

A lane is the set of waiting jobs of one group: of one tenant, as a rule. They are served in turns, so that nobody's
backlog makes anybody else wait. `AsyncJobs.enqueue` and its siblings put a job into a lane with ``lane=``, and
workers serve all of them; this face is for whoever looks after them, or claims by hand.

Each method is one transition, whose contract stands at its handle in `echomq.protocol.transitions`: its name there begins with a
g where the protocol has it (`gpause`, `glimit`, …), and the protocol says group for lane.

`blocking_lanes.py` is made from this file by `tools/blocking.py`; change this one.
"""

from collections.abc import Iterator

from echomq.client._sync.base import SyncQueueBase
from echomq.protocol.ids import JobId
from echomq.protocol.limits import MAX_BATCH_SIZE
from echomq.protocol.records import (
    AlreadyInLane,
    BrowsedJob,
    Claimed,
    Drained,
    Empty,
    Gone,
    LaneInfo,
    LanePage,
    LaneUpdated,
    NotInLane,
    Page,
    Paused,
    Reassigned,
)
from echomq.protocol.states import SetName
from echomq.protocol.transitions.claim import gbclaim, gclaim, gwclaim
from echomq.protocol.transitions.lanes import (
    depth,
    gdrain,
    get_lane,
    glimit,
    gpause,
    greassign,
    gresume,
    gweight,
    lanes,
    waiting,
)
from echomq.protocol.transitions.maintenance import greap_group
from echomq.protocol.transitions.queries import browse

__all__ = ["SyncLanes"]


class SyncLanes(SyncQueueBase):
    """The lanes of one queue.

    Made by `EchoMQ.lanes`. A lane is named by text, 1 to 128 of ``A-Z a-z 0-9 . _ @ + -``; another name raises
    `InvalidNameError`. A lane needs no declaring: it exists while jobs of it wait or run, and its settings stay when it is
    empty. Every method can raise `ConnectionFailedError` (nothing was sent), `OutcomeUnknownError` (sent, but the link was lost: the
    exception says whether repeating is safe) and `ServerError` (the server refused the transition as a whole).
    """

    # --- what a lane may do -----------------------------------------------------------------------------------------

    def set_weight(self, lane: str, weight: int | None) -> LaneUpdated:
        """Set how many jobs the lane has served in one turn, 1 to 1000; None: one, as without it (protocol 4.16.5).

        Safe to repeat.
        """
        return self._executor.run(gweight(self._keys, lane, weight))

    def set_limit(self, lane: str, limit: int | None) -> LaneUpdated:
        """Set how many jobs of the lane may be in flight at once, 1 or more; None: any number (protocol 4.16.8).

        A lower limit ends nothing that runs: the lane is passed over until fewer do. Safe to repeat.
        """
        return self._executor.run(glimit(self._keys, lane, limit))

    def pause(self, lane: str) -> LaneUpdated:
        """Park the lane: its jobs stay and are not served, those that run go on, new ones can come (protocol 4.16.6).

        A pause holds until `resume`, for jobs that come later too. It costs the server time in proportion to the number
        of lanes that wait for their turn. Safe to repeat.
        """
        return self._executor.run(gpause(self._keys, lane))

    def resume(self, lane: str) -> LaneUpdated:
        """End the lane's pause (protocol 4.16.7). Safe to repeat."""
        return self._executor.run(gresume(self._keys, lane))

    # --- its jobs ---------------------------------------------------------------------------------------------------

    def reassign(self, job_id: JobId | str, lane: str) -> Reassigned | AlreadyInLane | NotInLane | Gone:
        """Move a waiting job into another lane, where it takes the place that its id's mint instant gives it.

        Only a job that waits in a lane can be moved (protocol 4.16.9): on `NotInLane` it is in flight, scheduled or
        dead, and on `Gone` there is no such job, or it has no lane at all. Safe to repeat: then `AlreadyInLane`.
        """
        return self._executor.run(greassign(self._keys, JobId.parse(job_id), lane))

    def drain(self, lane: str, *, limit: int = MAX_BATCH_SIZE) -> Drained:
        """Delete a slice of the lane's waiting jobs, oldest first, at most `limit` (protocol 4.16.10).

        Call again while the answer says `more`. What runs, and the lane's settings, stay.
        """
        return self._executor.run(gdrain(self._keys, lane, limit=limit))

    def reap(self, lane: str, *, limit: int = 100, max_attempts: int | None = None) -> int:
        """Take back those of the first `limit` lapsed jobs that are the lane's; return how many (protocol 4.16.11).

        For programs that claim by hand: a worker takes back the lapsed jobs of all lanes by itself, as does
        `AsyncJobs.reap`. Lapsed jobs of other lanes count towards `limit` and stay.
        """
        return self._executor.run(greap_group(self._keys, lane, limit=limit, max_attempts=max_attempts))

    # --- claiming by hand -------------------------------------------------------------------------------------------

    def claim(self, *, lease_ms: int) -> Claimed | Empty | Paused:
        """Lease the oldest job of the lane whose turn it is, for `lease_ms` (protocol 4.16.2).

        `Claimed.lane` says which lane that was; settle the job with `AsyncJobs.complete` and its siblings. What is
        in no lane is passed over: `AsyncJobs.take` serves both. Not repeatable: after `OutcomeUnknownError`, the job that may be
        leased comes back when its lease lapses.
        """
        return self._executor.run(gclaim(self._keys, lease_ms=lease_ms))

    def claim_weighted(self, *, lease_ms: int) -> tuple[Claimed, ...] | Paused:
        """Lease as many jobs of the lane whose turn it is as its weight and limit allow (protocol 4.16.3).

        All are of one lane and on one deadline; none: no lane can be served. Not repeatable, like `claim`.
        """
        return self._executor.run(gwclaim(self._keys, lease_ms=lease_ms))

    def claim_lane(self, *, lease_ms: int, size: int = 100) -> tuple[Claimed, ...] | Paused:
        """Lease up to `size` jobs (1..1000) of the lane whose turn it is, whatever its weight (protocol 4.16.4).

        For work that is cheaper together, such as one message with all news of one tenant. Else as `claim_weighted`.
        """
        return self._executor.run(gbclaim(self._keys, lease_ms=lease_ms, size=size))

    # --- reading ----------------------------------------------------------------------------------------------------

    def depth(self, lane: str) -> int:
        """Return how many jobs wait in the lane (protocol 4.16.12)."""
        return self._executor.run(depth(self._keys, lane))

    def waiting(self) -> int:
        """Return how many jobs wait in all lanes together: those without a lane are not among them (ours).

        It asks for a thousand lanes at a time, so 100,000 of them are a hundred calls. Each lane is counted as it is
        when its slice is read. A lane of another speaker counts from when a claim has met it.
        """
        count = 0
        after: bytes | None = None
        while True:
            found = self._executor.run(waiting(self._keys, after=after))
            count += found.count
            after = found.after
            if after is None:
                return count

    def get(self, lane: str) -> LaneInfo:
        """Return one lane: how many jobs wait and run, and its settings. It costs no walk (ours).

        A lane that nothing is known of has neither jobs nor settings, and is told so.
        """
        return self._executor.run(get_lane(self._keys, lane))

    def browse(
        self, lane: str, *, limit: int = 100, newest_first: bool = True, after: BrowsedJob | None = None
    ) -> Page:
        """Return a page of the jobs that wait in the lane, newest mint first unless told otherwise (ours).

        Ask for the next with the page's `after`. What runs, is scheduled or dead stands in the queue's sets:
        `AsyncJobs.browse`.
        """
        return self._executor.run(
            browse(self._keys, SetName.PENDING, lane=lane, limit=limit, newest_first=newest_first, after=after)
        )

    def list(self, *, cursor: str | None = None, limit: int = 100) -> LanePage:
        """Return a slice of the lanes, at most `limit` (1..1000). Ask for the next with the page's `cursor` (ours).

        Those with jobs that wait or run come first, by name; then those that have settings only. A slice can be empty
        though more follow.
        """
        return self._executor.run(lanes(self._keys, cursor=cursor, limit=limit))

    def list_all(self, *, limit: int = MAX_BATCH_SIZE) -> Iterator[LaneInfo]:
        """Walk all lanes, asking for `limit` (1..1000) at a time; stop whenever you have seen enough (ours).

        Each lane is told as it is when its slice is read. A lane of another speaker that is served during the walk can
        be missed or come twice.
        """
        cursor: str | None = None
        while True:
            page = self.list(cursor=cursor, limit=limit)
            yield from page.lanes
            if page.cursor is None:
                return
            cursor = page.cursor
