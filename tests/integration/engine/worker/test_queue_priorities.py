"""A worker that compares the priorities of jobs in different queues, as the one beside Celery does."""

import asyncio

import pytest

from echomq import EchoMQ, WorkerOptions
from echomq.integration import ManagedWorker, ShutdownPhase
from tests.support.subprocesses import WAIT_TIMEOUT_S


@pytest.fixture(autouse=True)
def _wait_for_slow_replies(monkeypatch: pytest.MonkeyPatch) -> None:
    """A worker stops waiting for a queue whose server seems silent, which a pause of the test process would imitate."""
    monkeypatch.setattr("echomq.engine.worker.fetch.priorities._READ_TIMEOUT_S", WAIT_TIMEOUT_S)
    monkeypatch.setattr("echomq.engine.worker.fetch.fetcher._MAX_URGENT_RESERVATION_S", WAIT_TIMEOUT_S)


async def run_in_order(app: EchoMQ, queue: str, labels: list[str], *, concurrency: int = 1) -> list[str]:
    """Run a job for each label, which consists of its queue, its negated priority and optionally its lane."""
    order: list[str] = []

    @app.task(queue=f"{queue}-a")
    async def note(label: str) -> None:
        order.append(label)
        if len(order) == len(labels):
            worker.shut_down(ShutdownPhase.DRAINING)

    for label in labels:
        await note.options(queue=f"{queue}-{label[0]}", priority=-int(label[1]), lane=label[2:] or None).aenqueue(label)
    options = WorkerOptions(concurrency=concurrency, max_prefetch=0)
    worker = ManagedWorker(app, [f"{queue}-{name}" for name in "abc"], options=options)
    worker.compare_priorities()
    await asyncio.wait_for(worker.arun(), WAIT_TIMEOUT_S)
    return order


@pytest.mark.parametrize("concurrency", [1, 8])
async def test_fetch_stops_at_a_less_urgent_job(app: EchoMQ, queue: str, concurrency: int) -> None:
    labels = ["a9", "b6", "a3", "b0"] * 5
    assert await run_in_order(app, queue, labels, concurrency=concurrency) == sorted(labels, key=lambda each: each[1])


async def test_queue_earns_no_credit_while_another_is_more_urgent(app: EchoMQ, queue: str) -> None:
    order = await run_in_order(app, queue, ["a0", "a3", "b3"] * 10)
    assert set(order[10:14]) == {"a3", "b3"}


async def test_queue_with_lanes_takes_turns(app: EchoMQ, queue: str) -> None:
    order = await run_in_order(app, queue, ["a9", *["a3tenant", "b3"] * 10])
    assert set(order[:8]) >= {"a3tenant", "b3"}


async def test_paused_queue_does_not_hold_up_less_urgent_ones(app: EchoMQ, queue: str) -> None:
    await app.task_by_name("urgent", queue=f"{queue}-c").aenqueue()
    await app.ajobs(f"{queue}-c").pause()
    assert await run_in_order(app, queue, ["a9", "b6"]) == ["b6", "a9"]
