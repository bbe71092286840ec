"""The worker processes of one command, in virtual time."""

import asyncio
import os
from functools import partial

import pytest

from echomq import EchoMQ, Worker
from echomq.engine.worker.fetch.fetcher import Fetcher
from echomq.engine.worker.siblings import placement
from echomq.engine.worker.siblings.table import ALL_QUEUES, Siblings, SiblingTable
from echomq.wiring.worker import ManagedWorker
from tests.simulator.fleet import Fleet, run_fleet
from tests.simulator.history import History, Problem
from tests.simulator.plan import Plan
from tests.simulator.siblings import SiblingSimulation
from tests.simulator.world.runtime import deferred_collection

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("refreeze_gc")]


def find_problems(seed: int) -> list[str]:
    history = History(Plan(seed, {}, []))
    with deferred_collection():
        SiblingSimulation(history).run()
    return [problem.text for problem in history.all(Problem)]


@pytest.mark.parametrize(
    ("owner", "name", "value", "first_seed"),
    [
        (placement, "_FROZEN_AFTER_MS", 10**9, 23),
        (Fetcher, "is_available", lambda *_: True, 4),
        (Siblings, "others", lambda _: (), 0),
    ],
)
def test_simulation_notices_a_missing_rule(
    monkeypatch: pytest.MonkeyPatch, owner: object, name: str, value: object, first_seed: int
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(owner, name, value)
        seed = next(seed for seed in range(first_seed, 100) if find_problems(seed))
    assert find_problems(seed) == []


def test_process_retires_idle_threads_while_a_frozen_sibling_has_jobs() -> None:
    assert find_problems(558274192) == []


@pytest.mark.parametrize(("lag_s", "expected"), [(0.2, [5, 5]), (1, [10, 0])])
def test_backlog_is_spread_after_a_pause_unless_a_sibling_stays_paused(lag_s: float, expected: list[int]) -> None:
    table = SiblingTable.create(2)
    os.close(table.fd)
    workers: list[ManagedWorker] = []

    def create(app: EchoMQ) -> Worker:
        workers.append(worker := ManagedWorker(app))
        worker._siblings = Siblings(table, table.add(len(workers)))
        return worker

    async def suspend_in_turn(*, is_suspended: bool) -> None:
        for worker in workers:
            assert worker._loop is not None
            worker._loop.call_soon_threadsafe(partial(worker.set_suspended, is_suspended=is_suspended))
            await asyncio.sleep(lag_s)

    async def scenario(fleet: Fleet) -> None:
        await fleet.start_workers(2, create)
        await suspend_in_turn(is_suspended=True)
        await fleet.tasks[0].aenqueue_many([(60,)] * 20)
        await suspend_in_turn(is_suspended=False)
        assert [table.row(position)[ALL_QUEUES.running] for position in (0, 1)] == expected

    run_fleet(1, scenario)
