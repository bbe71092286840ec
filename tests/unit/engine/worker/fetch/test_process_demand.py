"""How a queue that is short of task processes resumes fetching."""

import asyncio
from unittest import mock

from echomq import EchoMQ
from echomq.engine.worker.fetch.process_demand import DemandNotifier, ProcessDemand
from echomq.engine.worker.fetch.slots import Capacity, SlotPool
from echomq.features.sharding.worker import ShardRotation, ShardSlots


def resize() -> None: ...


async def test_shard_that_has_yielded_its_share_is_woken_when_a_process_is_free() -> None:
    slots = ShardSlots(SlotPool({"media": 1}, concurrency=10), "media", ShardRotation(), 0)
    capacity = Capacity(slots.free, concurrency=10, batch_window_ms=0)
    executor = mock.MagicMock(jobs_since_wait=0, preparing=set())
    executor.allocator.turns = None
    executor.allocator.pool.configure_mock(has_short_jobs=False, fetch_limit=lambda *_, **__: 0)
    tasks, notifier = [EchoMQ().task(resize).definition], DemandNotifier()
    demand = ProcessDemand(
        executor, mock.MagicMock(), slots, tasks, job_limit=None, capacity=capacity, notifier=notifier
    )
    slots.request_turn()
    assert demand.limit(10) == 0
    slots.yield_share()
    capacity.start_batch()
    fetcher = asyncio.create_task(capacity.wait_for_change())
    await asyncio.sleep(0)

    notifier.notify()
    await asyncio.sleep(0)

    assert fetcher.done()
