"""Eager mode, in which a test's jobs run as soon as they are enqueued.

`MemoryApp.eager` installs `EagerRunner` as a hook of the client. The client calls `on_write` after each write that can
make a job ready, and `on_wait` before it waits for a result. Both start a *drain*, which runs jobs until none is ready.

A job that enqueues another job starts no drain, because the enclosing drain will run the new job. A job that waits for
a result does start a nested drain, because the enclosing drain cannot continue until that job returns.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import Context, ContextVar
from typing import Final

from echomq._utils.event_loop import run_coroutine
from echomq.engine.tasks.retry import ControlFlow
from echomq.engine.worker.execution.ambient import adopt_flask_app, find_flask_app
from echomq.errors import JobTimeoutError
from echomq.features.transactions.deferred import CALLER_LOOP
from echomq.testing.drain import DrainedAttempt, DrainReport, hide_event_loop

_DEPTH: Final = ContextVar("echomq_drain_depth", default=0)
"""How many drains enclose the caller."""

_JOB_ERRORS: Final = (Exception, ControlFlow, JobTimeoutError, asyncio.CancelledError, SystemExit)
"""How jobs fail in a worker. Anything else, such as `pytest.fail` or Ctrl-C, is meant for the test runner."""

_log: Final = logging.getLogger("echomq.testing")


class EagerRunner:
    """The `ClientHook` that runs the jobs of one in-memory server as they arrive.

    Args:
        drain: Runs the ready jobs without raising their errors. It gets the number of jobs just enqueued.
    """

    def __init__(self, drain: Callable[[int], Awaitable[DrainReport]]) -> None:
        self.attempts: list[DrainedAttempt] = []
        self.raise_errors = False
        self._drain = drain
        self._draining_loops: list[asyncio.AbstractEventLoop] = []

    @contextmanager
    def draining(self) -> Iterator[None]:
        """Mark a drain, which itself runs whatever its jobs enqueue."""
        token, loop = _DEPTH.set(_DEPTH.get() + 1), asyncio.get_running_loop()
        self._draining_loops.append(loop)
        try:
            yield
        finally:
            self._draining_loops.remove(loop)
            _DEPTH.reset(token)

    def on_write(self, new_jobs: int = 0) -> None:
        """Drain, unless the caller is a job."""
        if not _DEPTH.get():
            self._run(new_jobs)

    async def aon_write(self, new_jobs: int = 0) -> None:
        """Asynchronous version of `on_write`."""
        if not _DEPTH.get():
            await self._arun(new_jobs)

    def on_wait(self, timeout_ms: int | None) -> int | None:
        """Drain, even within a job, and return how long it is still worth waiting."""
        self._run()
        return self._limit_wait(timeout_ms)

    async def aon_wait(self, timeout_ms: int | None) -> int | None:
        """Asynchronous version of `on_wait`."""
        await self._arun()
        return self._limit_wait(timeout_ms)

    def _limit_wait(self, timeout_ms: int | None) -> int | None:
        """Return 0, or the caller's timeout if a drain is running that does not enclose the caller.

        The caller has just drained, so only such a concurrent drain could still finish the awaited job.
        """
        return 0 if len(self._draining_loops) <= _DEPTH.get() else timeout_ms

    def _run(self, new_jobs: int = 0) -> None:
        # A job that was enqueued in a database transaction is sent at the commit, possibly from another thread. If the
        # original call came from an event loop that still runs, drain on that loop. Otherwise use a temporary loop.
        loop = CALLER_LOOP.get()
        with hide_event_loop() as own_loop:
            if loop is not None and loop is not own_loop and loop.is_running():
                asyncio.run_coroutine_threadsafe(self._arun(new_jobs), loop).result()
            else:
                run_coroutine(self._arun(new_jobs), "enqueue")

    async def _arun(self, new_jobs: int = 0) -> None:
        depth, flask_app = _DEPTH.get(), find_flask_app()

        async def drain() -> DrainReport:
            _DEPTH.set(depth)
            adopt_flask_app(flask_app)  # Each job gets a new context of that application.
            # Another coroutine's drain may have claimed the caller's job. Wait for that drain, so that the job has
            # finished when the caller continues.
            while not depth and asyncio.get_running_loop() in self._draining_loops:  # noqa: ASYNC110 - an event is tied to one loop
                await asyncio.sleep(0.001)
            return await self._drain(new_jobs)

        # Drain in an empty context. As in a worker, a job must not see the caller's request, span or step.
        report = await asyncio.create_task(drain(), context=Context())
        self.attempts += report
        for attempt in report:
            if attempt.error is not None:
                _log.error("%s", attempt, exc_info=attempt.error)
        for error in report.errors:
            if _is_for_test_runner(error):
                raise error
        if self.raise_errors and report.errors:
            raise report.errors[0]


def _is_for_test_runner(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return any(map(_is_for_test_runner, error.exceptions))
    return not isinstance(error, _JOB_ERRORS)
