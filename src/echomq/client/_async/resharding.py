"""Adding shards to a queue. Unrelated to resharding a cluster, which moves hash slots between nodes.

No job is moved. The existing shards keep their names and workers go on consuming them, so only settings have
to be copied and schedules moved.
"""

from typing import Final

from echomq._utils.validation import check_number
from echomq.client._async.backlog import AsyncBacklogReader
from echomq.client._async.base import AsyncCallExecutor
from echomq.client._async.jobs import AsyncJobs
from echomq.client._async.lanes import AsyncLanes
from echomq.client._async.schedules import AsyncSchedules
from echomq.client._async.shards import AsyncShardDirectory
from echomq.errors import EchoMQError, InvalidOptionError, ShardCountError
from echomq.protocol.call import Call
from echomq.protocol.keys import MAX_SHARDS, is_lane_name
from echomq.protocol.limits import MAX_BATCH_SIZE
from echomq.protocol.records import LaneInfo, LaneUpdated, NewSchedule
from echomq.protocol.shards import ShardLayout
from echomq.protocol.transitions.lanes import glimit, gpause, gweight
from echomq.protocol.transitions.queues import shard_counts

__all__ = ["AsyncResharder"]

# A schedule is briefly on two shards while it moves, so batches are small.
_SCHEDULES_PER_MOVE: Final = 20


class AsyncResharder:
    """Adds shards to one queue, whatever count the application declares."""

    def __init__(
        self,
        executor: AsyncCallExecutor,
        directory: AsyncShardDirectory,
        jobs: AsyncJobs,
        lanes: AsyncLanes,
        schedules: AsyncSchedules,
    ) -> None:
        self._executor = executor
        self._directory = directory
        self._jobs = jobs
        self._lanes = lanes
        self._schedules = schedules

    async def grow(self, count: int) -> int:
        """Raise the number of shards to `count` and return the previous number. A rerun finishes what is left."""
        queue = self._jobs.queue
        check_number("count", count, minimum=1, maximum=MAX_SHARDS)
        # Reading every shard first means that nothing is changed while a node is down.
        found = [
            await self._executor.run(shard_counts(keys)) for keys in self._directory.layout_of(queue, [count]).shards
        ]
        counts = found[0].counts or ((1,) if found[0].is_in_use else ())
        previous = counts[-1] if counts else 1
        if count < previous:
            hint = "Shards cannot be removed. Move to a new queue instead."
            raise InvalidOptionError("count", count, f"at least {previous}, the current number of shards", hint=hint)
        if count == 1:
            return previous
        layout = self._directory.layout_of(queue, sorted({*counts, count}))

        info = await AsyncBacklogReader(self._executor, layout).queue_info()
        await self._copy_queue_settings(layout, previous, info.concurrency)
        await self._copy_lane_settings(layout)
        for keys, before in zip(layout.shards, found, strict=True):  # Shard 0 decides between concurrent callers.
            stored = await self._executor.run(shard_counts(keys, counts=layout.counts, expected=before.counts))
            if stored.counts != layout.counts:
                raise ShardCountError(queue, count, max(stored.counts, default=1))
        self._directory.checked().pop(queue, None)
        await self._move_schedules(layout)
        return previous

    async def _copy_queue_settings(self, layout: ShardLayout, previous: int, limit: int | None) -> None:
        jobs = self._jobs.with_layout(layout)
        if limit is not None:
            await jobs.set_concurrency(limit)
        if await self._jobs.with_layout(ShardLayout(layout.shards[:previous])).is_paused():
            await jobs.pause()

    async def _copy_lane_settings(self, layout: ShardLayout) -> None:
        """Copy each lane's settings from its first shard, which clients with any of the counts write to."""
        original = ShardLayout(layout.shards[: layout.counts[0]])
        calls: list[Call[LaneUpdated]] = []
        for keys in original.shards:
            async for info in self._lanes.with_layout(ShardLayout([keys])).list_all():
                if is_lane_name(info.lane) and original.for_lane(info.lane) == [keys]:
                    calls += _copy_calls(info, layout, skip=keys.shard)
        for start in range(0, len(calls), MAX_BATCH_SIZE):
            for result in await self._executor.run_all(calls[start : start + MAX_BATCH_SIZE]):
                if isinstance(result, EchoMQError):
                    raise result

    async def _move_schedules(self, layout: ShardLayout) -> None:
        """Register misplaced schedules again, which moves them. Unreadable ones stay where they are."""
        for keys in layout.shards:
            misplaced = {
                stored.name: NewSchedule(
                    name=stored.name,
                    trigger=stored.trigger,
                    payload=stored.payload,
                    lane=stored.lane,
                    max_attempts=stored.max_attempts,
                    priority=stored.priority,
                    misfire=stored.misfire,
                    overlaps=stored.overlaps,
                    source=stored.source,
                    unique=stored.unique,
                )
                async for stored in self._schedules.with_layout(ShardLayout([keys])).list_all()
                if stored.trigger is not None
                and stored.payload is not None
                and stored.error is None
                and layout.for_schedule(stored.name, stored.lane) is not keys
            }
            pending = list(misplaced.values())
            for start in range(0, len(pending), _SCHEDULES_PER_MOVE):
                await self._schedules.with_layout(layout).register_many(pending[start : start + _SCHEDULES_PER_MOVE])


def _copy_calls(info: LaneInfo, layout: ShardLayout, *, skip: int) -> list[Call[LaneUpdated]]:
    calls = []
    for keys in layout.for_lane(info.lane):
        if keys.shard != skip:
            calls += [gpause(keys, info.lane)] if info.paused else []
            calls += [glimit(keys, info.lane, info.limit)] if info.limit is not None else []
            calls += [gweight(keys, info.lane, info.weight)] if info.weight != 1 else []
    return calls
