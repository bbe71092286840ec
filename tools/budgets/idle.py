"""Counts what an idle worker costs per minute. It runs in the simulator, because a real server waits in real time."""

import asyncio
from collections.abc import Callable

from echomq import DiscardedJob, EchoMQ, EnqueueRequest, Limit, Middleware, Worker
from echomq.integration import ManagedWorker
from echomq.observability.opentelemetry import OpenTelemetryMiddleware
from tests.simulator.fleet import OPTIONS, Fleet, create_worker, run_fleet
from tools.budgets.measure import Breakdown

QUEUES = 5
WARM_UP_S = 20
MINUTES = 2
SCHEDULES = 200


class DiscardHook(Middleware):
    """Needs the same from the server as the middleware of Celery's sidecar."""

    def on_discard(self, job: DiscardedJob) -> None:
        """Make the worker subscribe to discards."""


class BothHooks(DiscardHook):
    """Needs both kinds of notice."""

    def on_enqueue(self, request: EnqueueRequest) -> None:
        """Make the worker subscribe to the jobs of schedules."""


def create_sidecar_worker(app: EchoMQ) -> Worker:
    """Return a worker like the one beside Celery with `queue_order_strategy="priority"`."""
    app.add_middleware(DiscardHook())
    worker = ManagedWorker(app, [f"q{index}" for index in range(QUEUES)], strict_priority=True, options=OPTIONS)
    worker.compare_priorities()
    return worker


def create_declaring_worker(app: EchoMQ) -> Worker:
    """Return a worker with many tasks, each of which has a limit and a schedule."""

    async def report() -> None: ...

    for index in range(SCHEDULES):
        app.every(3600)(app.task(name=f"report{index}", queue="q0", limit=Limit(concurrency=1))(report))
    return create_worker(app)


IDLE_SCENARIOS: dict[str, Callable[[EchoMQ], Worker]] = {
    "idle": create_worker,
    "idle-hooks": lambda app: create_worker(app, BothHooks()),
    "idle-tracing": lambda app: create_worker(app, OpenTelemetryMiddleware()),
    "idle-celery": create_sidecar_worker,
    "idle-declared": create_declaring_worker,
}


def measure_idle(scenario: str) -> Breakdown:
    """Return the counts per minute, by metric and then by transition."""

    async def count(fleet: Fleet) -> Breakdown:
        await fleet.start_workers(1, IDLE_SCENARIOS[scenario])
        await asyncio.sleep(WARM_UP_S)
        fleet.reset_counts()
        await asyncio.sleep(60 * MINUTES)
        return {
            metric: {name: total / MINUTES for name, total in sorted(totals.items())}
            for metric, totals in (("commands", fleet.server.commands), ("requests", fleet.server.calls))
        }

    return run_fleet(QUEUES, count)
