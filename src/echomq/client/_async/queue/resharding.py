"""Adding shards to a queue. Unrelated to resharding a cluster, which moves hash slots between nodes.

No job is moved. The existing shards keep their names and workers go on consuming them, so only settings have
to be copied and schedules moved.
"""

from typing import Final

from echomq._utils.validation import check_number
from echomq.client._async.audit import audited
from echomq.client._async.queue.jobs import AsyncJobs
from echomq.client._async.queue.lanes import AsyncLanes
from echomq.client._async.queue.limits import AsyncLimitStore
from echomq.client._async.queue.schedules import AsyncSchedules
from echomq.client._async.runner import AsyncCallRunner, run_or_raise
from echomq.client._async.shards import AsyncShardDirectory
from echomq.errors import InvalidOptionError, ShardCountError
from echomq.protocol import LaneInfo, LaneUpdated, NewSchedule
from echomq.protocol.call import Call
from echomq.protocol.keys import MAX_SHARDS, is_lane_name
from echomq.protocol.lanes.calls import gpause, gweight
from echomq.protocol.queues.calls import declared_limits, shard_counts
from echomq.protocol.shards import ShardLayout
from echomq.tasks.limits import check_queue_limits

__all__ = ["AsyncResharder"]

# A schedule is briefly on two shards while it moves, so batches are small.
_SCHEDULES_PER_MOVE: Final = 20


class AsyncResharder:
    """Adds shards to one queue, whatever count the application declares."""

    def __init__(
        self,
        runner: AsyncCallRunner,
        directory: AsyncShardDirectory,
        jobs: AsyncJobs,
        lanes: AsyncLanes,
        schedules: AsyncSchedules,
    ) -> None:
        self._runner = runner
        self._directory = directory
        self._keys = jobs.keys
        self._jobs = jobs
        self._lanes = lanes
        self._schedules = schedules

    @audited("shard_queue")
    async def grow(self, count: int) -> int:
        """Raise the number of shards to `count` and return the previous number. A rerun finishes what is left."""
        queue = self._jobs.queue
        check_number("count", count, minimum=1, maximum=MAX_SHARDS)
        # Reading every shard first means that nothing is changed while a node is down.
        found = [
            await self._runner.run(shard_counts(keys)) for keys in self._directory.layout_of(queue, [count]).shards
        ]
        counts = found[0].counts or ((1,) if found[0].is_in_use else ())
        previous = counts[-1] if counts else 1
        if count < previous:
            hint = "Shards cannot be removed. Move to a new queue instead."
            raise InvalidOptionError("count", count, f"at least {previous}, the current number of shards", hint=hint)
        if count == 1:
            return previous
        layout = self._directory.layout_of(queue, sorted({*counts, count}))

        await self._copy_queue_settings(layout, previous)
        await self._copy_lane_settings(layout)
        for keys, before in zip(layout.shards, found, strict=True):  # Shard 0 decides between concurrent callers.
            stored = await self._runner.run(shard_counts(keys, counts=layout.counts, expected=before.counts))
            if stored.counts != layout.counts:
                raise ShardCountError(queue, count, max(stored.counts, default=1))
        self._directory.checked().pop(queue, None)
        await self._move_schedules(layout)
        return previous

    async def _copy_queue_settings(self, layout: ShardLayout, previous: int) -> None:
        jobs, store = self._jobs.with_layout(layout), AsyncLimitStore(self._runner, layout)
        limits = {name: value for name, value in (await store.read_queue()).values.items() if value is not None}
        await store.write(check_queue_limits(limits, shards=len(layout.shards)), {})
        # Without the declaration, workers would replace an operator's changes on the new shards.
        if declaration := await self._runner.run(declared_limits(layout.shards[0])):
            await run_or_raise(self._runner, [declared_limits(keys, declaration) for keys in layout.shards])
        if await self._jobs.with_layout(ShardLayout(layout.shards[:previous])).is_paused():
            await jobs.pause()

    async def _copy_lane_settings(self, layout: ShardLayout) -> None:
        """Copy each lane's settings from its first shard, which clients with any of the counts write to."""
        original = ShardLayout(layout.shards[: layout.counts[0]])
        store = AsyncLimitStore(self._runner, layout)
        calls: list[Call[LaneUpdated]] = []
        for keys in original.shards:
            lanes = self._lanes.with_layout(ShardLayout([keys]))
            moved = []
            async for info in lanes.list_all():
                if is_lane_name(info.lane) and original.for_lane(info.lane) == [keys]:
                    calls += _copy_calls(info, layout, skip=keys.shard)
                    moved += [info.lane] if layout.for_lane(info.lane) != [keys] else []
            limits = {lane: info.own for lane, info in (await lanes.get_limits_many(moved)).items()}
            await store.write({}, limits, shards=[other for other in layout.shards if other is not keys])
        await run_or_raise(self._runner, calls)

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
            calls += [gweight(keys, info.lane, info.weight)] if info.weight != 1 else []
    return calls
