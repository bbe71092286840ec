"""Which queue gets a free task process."""

import asyncio

import pytest

from echomq.engine.worker.execution import process_turns
from echomq.engine.worker.execution.process_turns import ProcessTurns
from echomq.protocol.keys import QueueKeys

HIGH, LOW = QueueKeys("high"), QueueKeys("low")


async def has_to_wait(turns: ProcessTurns, queue: QueueKeys, *, free: int = 1) -> bool:
    waiting = asyncio.create_task(turns.give_way(queue, lambda: free))
    await asyncio.sleep(0)
    return waiting.cancel()


async def test_queue_goes_first_after_as_many_losses_as_the_weights_allow() -> None:
    turns = ProcessTurns({"high": 3, "low": 1}, strict=False)
    turns.record_release(LOW)
    for _ in range(2):
        assert not await has_to_wait(turns, HIGH)
        turns.record_start(HIGH)
    assert [await has_to_wait(turns, HIGH, free=free) for free in (0, 1, 2)] == [False, True, False]
    assert not await has_to_wait(turns, LOW)
    turns.record_start(LOW)
    assert not await has_to_wait(turns, HIGH)


async def test_with_strict_priority_only_a_later_queue_gives_way() -> None:
    turns = ProcessTurns({"high": 1, "low": 1}, strict=True)
    turns.record_release(LOW)
    assert not await has_to_wait(turns, HIGH)
    turns.record_release(HIGH)
    assert await has_to_wait(turns, LOW)


async def test_queue_that_does_not_use_its_turn_loses_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process_turns, "_MAX_WAIT_S", 0.001)
    turns = ProcessTurns({"high": 1, "low": 1}, strict=False)
    turns.record_release(LOW)
    await turns.give_way(HIGH, lambda: 1)
    assert not await has_to_wait(turns, HIGH)
