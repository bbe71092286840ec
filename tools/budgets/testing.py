"""Counts what a job costs in a user's test, on the in-memory server."""

from collections import Counter
from collections.abc import Callable
from datetime import timedelta
from types import FrameType
from typing import Any

from echomq import EchoMQ
from echomq.tasks import Task
from echomq.testing import memory_app
from echomq.testing.server.commands import execute
from echomq.testing.server.lua import Interpreter
from tools.budgets.measure import Breakdown, profiled
from tools.budgets.process_task import INLINED_SINCE_PYTHON_3_12

JOBS = 20
TASKS = 50
QUEUES = 3
SCHEDULES = 3


def run_eagerly(app: EchoMQ, task: Task[..., Any]) -> None:
    """Run each job as it is enqueued."""
    with memory_app(app, eager=True) as test:
        for _ in range(JOBS):
            task.enqueue(123456)
        assert len(test.eager_report) == JOBS


def drain_backlog(app: EchoMQ, task: Task[..., Any]) -> None:
    """Enqueue all jobs, and run them in one drain."""
    with memory_app(app) as test:
        for _ in range(JOBS):
            task.enqueue(123456)
        assert len(test.drain()) == JOBS


def drain_in_each_test(app: EchoMQ, task: Task[..., Any]) -> None:
    """Set up the in-memory server for each job."""
    for _ in range(JOBS):
        with memory_app(app) as test:
            task.enqueue(123456)
            assert len(test.drain()) == 1


TESTING_SCENARIOS: dict[str, Callable[[EchoMQ, Task[..., Any]], None]] = {
    "test-eager": run_eagerly,
    "test-drained": drain_backlog,
    "test-fixture": drain_in_each_test,
}


def measure_testing(scenario: str) -> Breakdown:
    """Return the counts per job. The application's other tasks, queues and schedules should add little to them."""
    app = EchoMQ(environ={})

    def send_receipt(order_id: int = 0) -> None: ...

    tasks = [app.task(name=f"task{index}", queue=f"q{index % QUEUES}")(send_receipt) for index in range(TASKS)]
    for task in tasks[:SCHEDULES]:
        app.every(timedelta(hours=1))(task)
    counts = {metric: Counter[str]() for metric in ("calls", "commands", "scripts")}

    def profile(frame: FrameType, event: str, _: object) -> None:
        module, code = frame.f_globals.get("__name__", ""), frame.f_code
        if event != "call" or not module.startswith("echomq.") or code.co_name in INLINED_SINCE_PYTHON_3_12:
            return
        counts["calls"][f"{module}:{code.co_qualname}"] += 1
        if code is execute.__code__:
            counts["commands"][frame.f_locals["name"].decode()] += 1
        elif code is Interpreter.run.__code__:
            counts["scripts"][frame.f_locals["script"].origins[0].split()[0]] += 1

    TESTING_SCENARIOS[scenario](app, tasks[-1])  # The first run assembles and compiles the scripts.
    with profiled(profile):
        TESTING_SCENARIOS[scenario](app, tasks[-1])
    return {metric: {name: total / JOBS for name, total in sorted(totals.items())} for metric, totals in counts.items()}
