"""The processes that enqueue, read and wait. The argument names one of `_ROLES`."""

import asyncio
import logging
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from threading import Barrier, Thread
from typing import Any

from echomq import JobHandle
from echomq.protocol import Cancelled
from tests.chaos.network.application import Application, observer
from tests.chaos.network.checker import FIRST_CALLS, Enqueued
from tests.chaos.network.observer import ELSEWHERE, MAX_RUN_S, UNSERVED, WORK
from tests.support.subprocesses import wait_until

_STYLES = ("sync", "async")
_LOOP = asyncio.new_event_loop()


class Client(Application):
    """Makes either sync or async calls. Each raises an error unless it has succeeded on the current primary."""

    def __init__(self, style: str) -> None:
        super().__init__()
        self._style = style

    def create_job(self) -> JobHandle[Any]:
        return self._call(self.unserved.enqueue, self.unserved.aenqueue)

    def enqueue(self) -> None:
        _expect_stored(self.create_job())

    def cancel(self, job: JobHandle[Any]) -> None:
        verdict = self._call(job.cancel, job.acancel)
        assert isinstance(verdict, Cancelled), verdict
        assert not observer.ask_primary("ZSCORE", UNSERVED.pending, str(job.job_id)), ELSEWHERE

    def read(self) -> None:
        queue = UNSERVED.queue
        counts = self._call(lambda: self.app.jobs(queue).counts(), lambda: self.app.ajobs(queue).counts())
        on_primary = int(observer.ask_primary("HGET", UNSERVED.metrics_completed, "count") or 0)
        assert counts["completed"] == on_primary, ELSEWHERE

    def wait(self, job: JobHandle[int], timeout_s: float | None = None) -> None:
        self._call(partial(job.result, timeout_s), partial(job.aresult, timeout_s))
        observer.expect("EXISTS", WORK.job_result(job.job_id))

    def enqueue_and_wait(self) -> None:
        # If the fault drops the reply to a claim, that one job waits for its lease to expire. Go on with the next job.
        self.wait(self._call(partial(self.echo.enqueue, 1), partial(self.echo.aenqueue, 1)), timeout_s=10)

    def _call[T](self, sync: Callable[[], T], aio: Callable[[], Awaitable[T]]) -> T:
        async def call() -> T:
            return await aio()

        return sync() if self._style == "sync" else asyncio.run_coroutine_threadsafe(call(), _LOOP).result()


def _produce() -> None:
    from tests.chaos.outbox import Outbox  # noqa: PLC0415 - SQLAlchemy is slow to import

    setup = Application()
    observer.history.append(Enqueued("long", str(setup.hold.enqueue().job_id)))
    observer.history.append(Enqueued("awaited", str(setup.echo.options(delay=MAX_RUN_S).enqueue(1).job_id)))
    observer.supply_jobs(lambda delay_s: setup.report.options(delay=delay_s).enqueue("claims"))
    for style in _STYLES:
        client = Client(style)
        observer.repeat(f"{style} enqueues", client.enqueue)
        observer.repeat(f"{style} results", client.enqueue_and_wait)

    outbox, transactional = Outbox(observer.directory), Application()
    outbox.install(transactional.app)

    def commit() -> None:
        with outbox.engine.begin():
            job = transactional.unserved.enqueue()
        wait_until(lambda: not outbox.job_ids())
        _expect_stored(job)

    observer.repeat("outbox", commit)


def _read() -> None:
    """Never write, so that no failed write gives a hint of the failover."""

    def wait(style: str, job_id: str) -> None:
        client = Client(style)
        with observer.record(f"{style} waiter"):
            client.wait(client.echo.handle(job_id))

    wait_until(lambda: observer.job_ids("awaited"), MAX_RUN_S)
    for style in _STYLES:
        _start(wait, style, *observer.job_ids("awaited"))
        observer.repeat(f"{style} reads", Client(style).read)


def _idle() -> None:
    def call_once(work: str) -> None:
        age, style, name = work.split()
        client = Client(style)
        calls: dict[str, Callable[[], object]] = {"enqueue": client.enqueue, "read": client.read}
        if age == "idle":
            client.read()
            calls["cancel"] = partial(client.cancel, client.create_job())
        connected.wait()
        with observer.record(work):
            calls[name]()

    def pause() -> None:
        observer.idle_marker.touch()
        wait_until(lambda: not observer.idle_marker.exists(), MAX_RUN_S)

    connected = Barrier(len(FIRST_CALLS), action=pause)
    for work in FIRST_CALLS:
        _start(call_once, work)


def _expect_stored(job: JobHandle[Any]) -> None:
    observer.history.append(Enqueued("unserved", str(job.job_id)))
    observer.expect("EXISTS", UNSERVED.job(job.job_id))


def _start(target: Callable[..., object], *args: object) -> None:
    Thread(target=target, args=args, daemon=True).start()


_ROLES = {"producer": _produce, "reader": _read, "idle": _idle}

if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(threadName)s %(name)s %(message)s")
    _ROLES[sys.argv[1]]()
    _LOOP.run_until_complete(asyncio.sleep(MAX_RUN_S))
