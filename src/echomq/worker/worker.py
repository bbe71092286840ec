"""The worker of one queue, with one function for all its jobs: payload and result are bytes.

worker = Worker(app, "mail", handler)
report = await run_until_signal(worker)
"""

import contextlib
from collections.abc import AsyncIterator, Callable

from echomq.app import EchoMQ
from echomq.clock import SYSTEM_CLOCK, SYSTEM_RANDOM, Clock, RandomSource
from echomq.errors import InvalidOptionError
from echomq.keys import check_queue
from echomq.worker.context import QueueResources
from echomq.worker.hold import ActiveJob
from echomq.worker.options import WorkerOptions
from echomq.worker.run import RawExecutor, RawHandler
from echomq.worker.runnable import Runnable, Served
from echomq.worker.running import BaseExecutor
from echomq.worker.shift import QueueConsumer
from echomq.worker.verdict import Outcome

__all__ = ["RawWorker"]


class RawWorker(Runnable):
    """Runs the jobs of one queue.

    `handler` gets a `RawContext` and returns the result, bytes or None. A coroutine function runs in the event loop, a plain
    function in a thread. What it raises makes the attempt fail. Raises `InvalidNameError` for a queue name outside the
    charset. Programs with tasks use `Worker`.
    """

    def __init__(
        self,
        app: EchoMQ,
        queue: str,
        handler: RawHandler,
        *,
        options: WorkerOptions = WorkerOptions(),  # noqa: B008 - frozen
        clock: Clock = SYSTEM_CLOCK,
        rng: RandomSource = SYSTEM_RANDOM,
    ) -> None:
        self._queue = check_queue(queue)
        super().__init__(repr(queue), options, clock, rng)
        if not callable(handler):
            raise InvalidOptionError("handler", handler, "a function that takes the Run, plain or a coroutine function")
        self._app = app
        self._handler = handler

    @property
    def queue(self) -> str:
        """The queue's name."""
        return self._queue

    @contextlib.asynccontextmanager
    async def _begun(self, *, ctrl_c_raises: bool) -> AsyncIterator[Served]:
        with self._app.held():  # a handler may enter it for itself
            yield QueueConsumer(
                self._app,
                self._queue,
                self._new_runner,
                self._options,
                self._counts,
                clock=self._clock,
                rng=self._dice,
                ctrl_c_raises=ctrl_c_raises,
            )

    def _new_runner(
        self,
        desk: QueueResources,
        on_end: Callable[[ActiveJob, Outcome], None],
        on_interrupt: Callable[[KeyboardInterrupt], None] | None,
    ) -> BaseExecutor:
        threads = self._options.concurrency
        return RawExecutor(self._handler, desk, threads=threads, on_end=on_end, on_interrupt=on_interrupt)
