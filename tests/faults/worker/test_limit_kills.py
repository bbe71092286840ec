"""While workers are killed, no key exceeds its limit, no ordered key is reordered, and no job is stranded."""

import contextlib
import json
from collections import defaultdict
from pathlib import Path
from typing import Any

import pytest

from echomq import EchoMQ, Limit, Task
from echomq.app import state_of
from tests.support.servers import RealServer
from tests.support.workers import eventually, task_worker_process, wait_for_counts

CONCURRENCY, JOBS_PER_KEY = 2, 8
OPTIONS = {"lease": 5, "maintenance_interval": 0.1, "poll_interval": 0.2, "concurrency": 8, "max_crashes": 100}


def define(app: EchoMQ, queue: str, name: str, limit: Limit) -> Task[[str, str, int], None]:
    """Return the producer's side of a task in `limited_tasks.py`."""

    def work(log: str, key: str, number: int) -> None: ...

    return app.task(name=name, queue=queue, limit=limit)(work)


def find_violations(events: list[Any]) -> list[str]:
    """Replay the events. The jobs of a killed process stop counting as running at the kill."""
    running: dict[str, set[tuple[int, int]]] = defaultdict(set)
    ended: dict[str, set[int]] = defaultdict(set)
    last_started: dict[str, int] = defaultdict(int)
    killed, violations = set(), []
    for event, pid, key, number, _ in events:
        if event == "kill":
            killed.add(pid)
        elif event == "start":
            running[key] = {attempt for attempt in (*running[key], (pid, number)) if attempt[0] not in killed}
            is_ordered = key.startswith("in_order")
            if len(running[key]) > (1 if is_ordered else CONCURRENCY):
                violations.append(f"{key} ran {sorted(running[key])} at once")
            if is_ordered and (number < last_started[key] or not ended[key] >= set(range(number))):
                violations.append(f"{key} started {number} out of order")
            last_started[key] = number
        else:
            running[key].discard((pid, number))
            ended[key] |= {number} if event == "end" else set()
    return violations + [f"{key} did not finish" for key in running if len(ended[key]) < JOBS_PER_KEY]


def test_checker_finds_each_kind_of_violation() -> None:
    starts = [["start", 1, "bounded", number, 1] for number in range(3)]
    assert len(find_violations([*starts, ["start", 1, "in_order", 1, 1]])) == 4


@pytest.mark.slow
@pytest.mark.parametrize("kills", [2, pytest.param(20, marks=pytest.mark.extended)])
@pytest.mark.sample(1)
async def test_limits_hold_while_workers_are_killed(
    server: RealServer, app: EchoMQ, queue: str, tmp_path: Path, kills: int
) -> None:
    log = tmp_path / "events"
    log.touch()
    tasks = [
        define(app, queue, "in_order", Limit(ordered=True, key="key")),
        define(app, queue, "bounded", Limit(concurrency=CONCURRENCY, key="key")),
    ]
    count = 0

    async def is_underway() -> bool:
        return log.read_text().count(f"-{wave}-") >= 20

    async with contextlib.AsyncExitStack() as stack:

        async def start_worker() -> Any:
            return await stack.enter_async_context(task_worker_process(server.url, queue, "limited_tasks", **OPTIONS))

        workers = [await start_worker()]
        for wave in range(kills):
            workers.append(await start_worker())
            for task in tasks:
                keys = [f"{task.name}-{wave}-{index}" for index in range(5)]
                calls = [(str(log), key, number) for number in range(JOBS_PER_KEY) for key in keys]
                count += len(await task.aenqueue_many(calls))
            await eventually(is_underway)
            victim = workers.pop(0)
            with log.open("ab", buffering=0) as file:
                file.write(json.dumps(["kill", victim.pid, "", 0, 0]).encode() + b"\n")
            victim.kill()
        await wait_for_counts(app.ajobs(queue), completed=count)

        async def has_no_gates() -> bool:
            return not await state_of(app).session.aio.command("EXISTS", app.ajobs(queue).keys.gates)

        await eventually(has_no_gates)
    assert find_violations([json.loads(line) for line in log.read_text().splitlines()]) == []
