"""A web server and a seeded deployment, which run in background threads so that tests can be synchronous."""

import asyncio
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

import uvicorn
from starlette.types import ASGIApp

from echomq import Backoff, Context, EchoMQ, JobId, Worker
from echomq.protocol import StoredState
from echomq.workflows import NodeFailure, NodeState, WorkflowHandle, chain, group
from tests.browser.checks import HOSTILE, HOSTILE_STRINGS
from tests.support.subprocesses import wait_until
from tests.support.workers import fast_options

__all__ = ["HOSTILE_LANE", "Deployment", "running", "seed_workflows", "seeded_deployment", "serving"]

HOSTILE_LANE: Final = "../a+b@c:d=e/".ljust(128, "W")
"""Lane names cannot contain markup. This is the longest one, with every character that is special in a URL."""


@dataclass(frozen=True, kw_only=True)
class Deployment:
    """The jobs of `seeded_deployment`. Arguments, results, errors, logs and progress contain hostile strings.

    A worker serves the queue `default`. No worker serves `reports`, so its jobs stay pending.

    Attributes:
        completed: Three jobs of `shop.send_email`, with results.
        active: A job of `shop.import_catalog` with progress and logs. It runs until `release` is set.
        scheduled: A job of `shop.send_email` that is due in an hour.
        retrying: A job of `shop.call_webhook` that failed once and is retried in an hour.
        dead: Three jobs of `shop.charge_card` that failed twice with `ConnectionError`. They succeed if retried.
        dead_hostile: A job of `shop.parse_upload` that died of a `ValueError`. It succeeds if retried.
        pending: Three jobs of `shop.build_report` in `reports`, without a lane.
        lanes: The other jobs in `reports`: 5 in `acme`, 2 in `globex` and 1 in `HOSTILE_LANE`.
        schedules: The names of a cron and an interval schedule in `default`. Neither is due during a test.
    """

    app: EchoMQ
    worker: Worker
    release: threading.Event
    completed: list[JobId]
    active: JobId
    scheduled: JobId
    retrying: JobId
    dead: list[JobId]
    dead_hostile: JobId
    pending: list[JobId]
    lanes: dict[str, list[JobId]]
    schedules: tuple[str, str] = ("new-year-card", "daily-digest")


@contextmanager
def serving(application: ASGIApp) -> Iterator[str]:
    """Serve an ASGI application on a loopback port, and yield its URL."""
    server = uvicorn.Server(uvicorn.Config(application, log_config=None, ws="none", timeout_graceful_shutdown=1))
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as thread:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        run = thread.submit(asyncio.run, server.serve([listener]))
        try:
            wait_until(lambda: server.started or run.done())
            assert server.started, "the web server did not start"
            yield url
        finally:
            server.should_exit = True
            run.result()


@contextmanager
def running(worker: Worker) -> Iterator[Worker]:
    """Run a worker in a thread for the duration of the block."""
    with ThreadPoolExecutor(1) as thread:
        run = thread.submit(asyncio.run, worker.arun())
        try:
            yield worker
        finally:
            worker.stop()
            run.result()


@contextmanager
def seeded_deployment(app: EchoMQ) -> Iterator[Deployment]:  # noqa: C901 - defines the tasks
    """Define tasks on `app`, start a worker, and wait until the jobs are in the states that `Deployment` lists."""
    release, is_seeded, has_reported = threading.Event(), threading.Event(), threading.Event()

    def fail_while_seeding(error: Exception) -> None:
        if not is_seeded.is_set():
            raise error

    # The tasks use threads, because their jobs run beside the job of `import_catalog`, which stays active.
    @app.cron("0 0 1 1 *", name="new-year-card", args=("all@example.com", HOSTILE))
    @app.every(86_400, name="daily-digest", args=("team@example.com", "Digest"))
    @app.task(name="shop.send_email", result_ttl=3600, executor="thread")
    def send_email(to: str, subject: str) -> dict[str, str]:
        return {"to": to, "subject": subject}

    @app.task(name="shop.import_catalog", executor="thread")
    def import_catalog(ctx: Context, rows: list[str]) -> None:
        for row in rows:
            ctx.log(row)
        ctx.progress(0.4, HOSTILE, data={"rows": len(rows), "last": HOSTILE})
        has_reported.set()
        while not (release.wait(0.05) or ctx.cancelled):
            pass

    @app.task(name="shop.call_webhook", backoff=Backoff.fixed(3600), executor="thread")
    def call_webhook(url: str) -> None:
        fail_while_seeding(TimeoutError(f"{url} did not respond"))

    @app.task(name="shop.charge_card", max_attempts=2, backoff=Backoff.fixed(0.001), executor="thread")
    def charge_card(order_id: int, card_number: str) -> None:
        fail_while_seeding(ConnectionError("the payment gateway refused the connection"))

    @app.task(name="shop.parse_upload", max_attempts=1, executor="thread")
    def parse_upload(ctx: Context, rows: list[str]) -> None:
        ctx.log(HOSTILE)
        fail_while_seeding(ValueError(" ".join(rows)))

    @app.task(name="shop.build_report", queue="reports")
    def build_report(title: str) -> None: ...

    def enqueue_reports(count: int, lane: str | None) -> list[JobId]:
        return [job.job_id for job in build_report.options(lane=lane).enqueue_many([(HOSTILE,)] * count)]

    hostile = list(HOSTILE_STRINGS)
    seeded = Deployment(
        app=app,
        worker=Worker(app, "default", options=fast_options(shutdown_timeout=0)),
        release=release,
        completed=[send_email.enqueue(f"user{number}@example.com", HOSTILE).job_id for number in range(3)],
        active=import_catalog.enqueue(hostile).job_id,
        scheduled=send_email.options(delay=3600).enqueue("later@example.com", HOSTILE).job_id,
        retrying=call_webhook.enqueue(HOSTILE).job_id,
        dead=[charge_card.enqueue(number, "4242424242424242").job_id for number in range(3)],
        dead_hostile=parse_upload.options(headers={"source": HOSTILE}).enqueue(hostile).job_id,
        pending=enqueue_reports(3, None),
        lanes={lane: enqueue_reports(count, lane) for lane, count in {"acme": 5, "globex": 2, HOSTILE_LANE: 1}.items()},
    )
    with running(seeded.worker):
        try:
            _wait_until_seeded(seeded)
            wait_until(has_reported.is_set)
            is_seeded.set()
            yield seeded
        finally:
            release.set()


def seed_workflows(app: EchoMQ) -> dict[str, WorkflowHandle[object]]:
    """Leave one workflow in each of the states `failed` and `running`. The failed one succeeds if it is retried."""
    is_seeded = threading.Event()

    @app.task(name="video.encode", queue="video", max_attempts=1)
    def encode(source: int, height: int) -> int:
        if height == 1080 and not is_seeded.is_set():
            raise ValueError(HOSTILE)
        return source

    @app.task(name="video.publish", queue="video")
    def publish(renditions: list[int], thumbnail: int | None = None) -> None: ...

    @app.task(name="video.alert", queue="video")
    def alert(failure: NodeFailure) -> None: ...

    source = encode.node(1, 2160)
    renditions = [encode.node(source, height) for height in (480, 1080)]
    thumbnail = encode.node(source, 90).optional()
    graph = publish.node([*renditions, source], thumbnail).on_error(alert.node())
    parts = group(encode.options(delay=3600 if part < 10 else 0).node(part, 720) for part in range(600))
    handles: dict[str, WorkflowHandle[object]] = {
        "failed": graph.enqueue(name="<b>Publish</b> the trailer"),
        "running": chain(parts, publish.node()).enqueue(name="Encode the film"),
    }
    with running(Worker(app, "video", options=fast_options())):
        wait_until(lambda: handles["failed"].status().finished_at is not None)
        wait_until(lambda: handles["running"].status().counts[NodeState.COMPLETED] == 590)
    is_seeded.set()
    return handles


def _wait_until_seeded(seeded: Deployment) -> None:
    jobs, schedules = seeded.app.jobs("default"), seeded.app.schedules("default")
    expected = {"completed": len(seeded.completed), "dead": len(seeded.dead) + 1}
    wait_until(lambda: all(jobs.counts([name])[name] == count for name, count in expected.items()))
    wait_until(lambda: jobs.get_state(seeded.retrying) is StoredState.SCHEDULED)
    wait_until(lambda: len(list(schedules.list_all())) == len(seeded.schedules))
