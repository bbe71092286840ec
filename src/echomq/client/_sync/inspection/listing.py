# Generated from client/_async/inspection/listing.py by tools/generate_sync.py. Do not edit.
"""List the pending, active, scheduled or dead jobs of a queue, over all of its shards and lanes."""

from typing import Final, NamedTuple

from msgspec.structs import replace

from echomq._utils.clock import from_unix_ms
from echomq.client._sync.inspection.backlog import SyncBacklogReader
from echomq.client._sync.runner import SyncCallRunner, run_or_raise
from echomq.client.records.cursors import JobCursor, parse_job_cursor
from echomq.client.records.inspection import JobListing, ListedJob
from echomq.errors import EchoMQError, UnexpectedReplyError, WrongTypeError
from echomq.protocol import Absent, BrowsedJob, StoredJob
from echomq.protocol.keys import LaneName, QueueKeys, is_lane_name
from echomq.protocol.queries.calls import browse, get_job
from echomq.protocol.shards import ShardLayout, merge_jobs
from echomq.protocol.sizes import MAX_BATCH_SIZE
from echomq.protocol.states import JobState, SetName
from echomq.tasks.history import JobRecord, RecordMatcher, record_from_row

__all__ = ["SyncJobLister"]

_FILTERED_BATCH_SIZE: Final = 200
_LANES_PER_BATCH: Final = 200


class _Entry(NamedTuple):
    job: BrowsedJob
    keys: QueueKeys
    lane: str | None  # Set while walking through all lanes.


class SyncJobLister:
    """Lists the jobs in one state. Pending jobs without a lane come first, followed by each lane in name order."""

    def __init__(
        self,
        runner: SyncCallRunner,
        layout: ShardLayout,
        state: JobState,
        *,
        lane: LaneName | None,
        newest_first: bool | None,
    ) -> None:
        self._runner = runner
        self._layout = layout
        self._state = state
        self._set_name = SetName(state)
        self._lane = lane if state is JobState.PENDING else None
        self._newest_first = newest_first

    def page(self, matcher: RecordMatcher, cursor: str | None, limit: int) -> JobListing:
        """Return up to `limit` matching jobs, or fewer once about 1,000 others have been examined."""
        position: JobCursor | None = parse_job_cursor(cursor)
        found: list[tuple[ListedJob, _Entry]] = []
        skipped, min_size = 0, 1
        while position is not None and skipped < MAX_BATCH_SIZE:
            # One more than the limit shows whether there is another page.
            size = min(max(limit + 1 - len(found), min_size), MAX_BATCH_SIZE)
            entries, position = self._browse(position, size)
            matches = [pair for pair in self._read(entries) if matcher.matches(pair[0].record)]
            found += matches
            if len(found) > limit:
                last = found[limit - 1][1]
                position = JobCursor(last.job, last.lane)
                break
            if len(matches) < len(entries):
                min_size = _FILTERED_BATCH_SIZE
            skipped += len(entries) - len(matches) if entries else _LANES_PER_BATCH
        return JobListing(tuple(job for job, _ in found[:limit]), None if position is None else str(position))

    def _browse(self, position: JobCursor, size: int) -> tuple[list[_Entry], JobCursor | None]:
        """Return about `size` ids, and where to continue."""
        has_lanes = self._state is JobState.PENDING and self._lane is None
        if has_lanes and position.lane is not None:
            return self._browse_lanes(position.lane, position.after, size)
        (jobs,) = self._browse_sets([(self._lane, position.after, size)])
        entries = [_Entry(job, keys, None) for job, keys in jobs]
        if len(entries) == size:
            return entries, JobCursor(entries[-1].job)
        return entries, JobCursor(lane="") if has_lanes else None

    def _browse_lanes(self, first: str, after: BrowsedJob | None, size: int) -> tuple[list[_Entry], JobCursor | None]:
        reader = SyncBacklogReader(self._runner, self._layout)
        if not first:
            reader.update_index()
        live, following = reader.live_lanes(first, _LANES_PER_BATCH)
        requests: list[tuple[LaneName | None, BrowsedJob | None, int]] = []
        depths = {lane.info.lane: lane.info.depth for lane in live if lane.info.depth and is_lane_name(lane.info.lane)}
        for name, depth in depths.items():
            if size <= 0:
                following = name
                break
            is_resumed = name == first and after is not None
            requests.append((name, after if is_resumed else None, min(depth, size)))
            size -= 0 if is_resumed else depth  # It is unknown how much of a resumed lane is left.
        entries: list[_Entry] = []
        for (lane, _, requested), jobs in zip(requests, self._browse_sets(requests), strict=True):
            entries += (_Entry(job, keys, str(lane)) for job, keys in jobs)
            if len(jobs) == requested < depths[str(lane)]:
                return entries, JobCursor(entries[-1].job, str(lane))
        return entries, None if following is None else JobCursor(lane=following)

    def _browse_sets(
        self, requests: list[tuple[LaneName | None, BrowsedJob | None, int]]
    ) -> list[list[tuple[BrowsedJob, QueueKeys]]]:
        """Read a page for each lane, cursor and size in one round trip, and merge the parts from different shards."""
        name, order = self._set_name, self._newest_first
        homes = [self._layout.shards if lane is None else self._layout.for_lane(lane) for lane, _, _ in requests]
        calls = [
            browse(keys, name, lane=lane, limit=size, newest_first=order, after=after)
            for (lane, after, size), shards in zip(requests, homes, strict=True)
            for keys in shards
        ]
        pages = iter(run_or_raise(self._runner, calls))
        merged = []
        for (_, _, size), shards in zip(requests, homes, strict=True):
            shard_of = {job: keys for keys in shards for job in next(pages).jobs}
            merged.append([(job, shard_of[job]) for job in merge_jobs(shard_of, name, newest_first=order)[:size]])
        return merged

    def _read(self, entries: list[_Entry]) -> list[tuple[ListedJob, _Entry]]:
        calls = [get_job(entry.keys, entry.job.job_id) for entry in entries]
        state, found = self._state, []
        for entry, row in zip(entries, self._runner.run_all(calls) if calls else (), strict=True):
            if isinstance(row, StoredJob):
                record = record_from_row(entry.keys.queue, replace(row, state=state))
            elif isinstance(row, EchoMQError) and not isinstance(row, WrongTypeError | UnexpectedReplyError):
                raise row
            elif isinstance(row, Absent) and state is not JobState.DEAD:
                continue  # It has just completed.
            else:
                record = JobRecord(job_id=entry.job.job_id, queue=entry.keys.queue, state=state)
            at = from_unix_ms(entry.job.at_ms)
            job = ListedJob(
                record, at if state is JobState.SCHEDULED else None, at if state is JobState.ACTIVE else None
            )
            found.append((job, entry))
        return found
