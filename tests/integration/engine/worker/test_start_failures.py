"""A job that fails to start does not affect the other jobs in its batch."""

import asyncio
import contextlib
import dataclasses
import threading
from collections import Counter
from typing import Any

import pytest

from echomq import EchoMQ
from echomq.engine.worker.execution import thread_pool
from echomq.protocol import Failed, Finished
from echomq.tasks import Backoff, Context, Middleware
from echomq.worker import Worker
from tests.integration.engine.worker.helpers import enqueue, poll_until, wait_for_result
from tests.support.workers import fast_options, running_worker

BAD = 13
GOOD = range(5)
PAYLOADS = {
    "validator": b'{"task":"validated","args":{"value":{"number":%d}}}',
    "upgrade": b'{"task":"upgraded","v":1,"args":{"number":%d}}',
}


class Panic(BaseException):
    """Like the exception that a Rust extension raises when it panics."""


class SuppressErrors(Middleware):
    def around(self, ctx: Context) -> contextlib.AbstractContextManager[None]:
        return contextlib.suppress(Exception)


@pytest.fixture
def worker(app: EchoMQ, queue: str) -> Worker:
    return Worker(app, queue, options=fast_options(concurrency=8, max_attempts=2, backoff=Backoff.fixed(0.05)))


@pytest.mark.sample(7)
@pytest.mark.parametrize("error_type", [Panic, SystemExit, asyncio.CancelledError, GeneratorExit])
@pytest.mark.parametrize("source", PAYLOADS)
@pytest.mark.parametrize("on_retry", [False, True], ids=["first attempt", "retry"])
async def test_base_exception_while_decoding_fails_only_that_job(
    app: EchoMQ, queue: str, worker: Worker, error_type: type[BaseException], source: str, on_retry: bool
) -> None:
    runs: Counter[int] = Counter()

    def check(number: int) -> None:
        if number == BAD and (runs[BAD] or not on_retry):
            raise error_type("injected")

    def run(ctx: Context, number: int) -> None:
        runs[number] += 1
        if on_retry and ctx.attempt == 1:
            raise ValueError("first attempt")

    @dataclasses.dataclass
    class Validated:
        number: int

        def __post_init__(self) -> None:
            check(self.number)

    @app.task(name="validated", result_ttl=600)
    async def validated(ctx: Context, value: Validated) -> None:
        run(ctx, value.number)

    @app.task(name="upgraded", version=2, result_ttl=600)
    async def upgraded(ctx: Context, number: int) -> None:
        run(ctx, number)

    @upgraded.upgrade(from_version=1)
    def upgrade(arguments: dict[str, Any]) -> dict[str, Any]:
        check(arguments["number"])
        return arguments

    bad, *good = await app.ajobs(queue).enqueue_many([PAYLOADS[source] % number for number in (BAD, *GOOD)])
    async with running_worker(worker):
        for job in good:
            assert isinstance(await wait_for_result(app, queue, job.job_id), Finished)
        outcome = await wait_for_result(app, queue, bad.job_id)
        assert worker.running == 0
    assert isinstance(outcome, Failed)
    assert error_type.__name__ in outcome.error
    assert [runs[number] for number in GOOD] == [2 if on_retry else 1] * len(GOOD)


@pytest.mark.parametrize("with_middleware", [False, True])
@pytest.mark.parametrize("available_threads", [0, 1])
async def test_jobs_wait_out_thread_limit_without_using_attempt(
    app: EchoMQ,
    queue: str,
    worker: Worker,
    available_threads: int,
    with_middleware: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    runs: Counter[int] = Counter()
    limit_lifted = threading.Event()
    start_attempts: list[threading.Thread] = []
    real_start = threading.Thread.start

    def start(thread: threading.Thread) -> None:
        if thread.name.startswith("echomq-job") and not limit_lifted.is_set():
            start_attempts.append(thread)
            if len(start_attempts) > available_threads:
                raise RuntimeError("can't start new thread")
        real_start(thread)

    @app.task(max_attempts=1, result_ttl=600, executor="thread")
    def block(number: int) -> None:
        runs[number] += 1
        limit_lifted.wait(60)

    monkeypatch.setattr(threading.Thread, "start", start)
    monkeypatch.setattr(thread_pool, "_RETRY_DELAY_S", 0.01)
    if with_middleware:
        app.add_middleware(SuppressErrors())
    job_ids = [await enqueue(app, queue, block, number) for number in GOOD]
    async with running_worker(worker):
        await poll_until(lambda: len(start_attempts) >= available_threads + 3)
        limit_lifted.set()
        for job_id in job_ids:
            assert isinstance(await wait_for_result(app, queue, job_id), Finished)
    assert runs == Counter(GOOD)
