"""What can be run until it is told to stop: the outer shape of every worker.

    report = await run_until_signal(worker)

Nothing runs before `run` is awaited, and nothing is left running when it has returned.
"""

import asyncio
import contextlib
from abc import ABC, abstractmethod
from collections.abc import Sequence
from types import TracebackType
from typing import Self

from echomq.clock import Clock, RandomSource
from echomq.counted import pluralize
from echomq.errors import AlreadyRunningError, InvalidOptionError
from echomq.worker.beside import Beside
from echomq.worker.counts import WorkerStats
from echomq.worker.log import LOG
from echomq.worker.options import WorkerOptions
from echomq.worker.report import ShutdownReport
from echomq.worker.vitals import ConsumerHealth

__all__ = ["Runnable", "Served"]


class Served(ABC):
    """One run, from its start to its stop."""

    @property
    @abstractmethod
    def running(self) -> int:
        """How many handlers run now."""

    @abstractmethod
    def vitals(self) -> Sequence[ConsumerHealth]:
        """Return how each queue stands."""

    @abstractmethod
    def asked_to_stop(self, times: int) -> None:
        """Stop gracefully (once) or at once (twice and more)."""

    @abstractmethod
    def report_now(self) -> ShutdownReport:
        """Return what is known of the jobs held, those whose end is not told as abandoned. From any thread."""

    @abstractmethod
    async def serve(self) -> ShutdownReport:
        """Run until asked to stop, until a part crashes, or until cancelled; then end in order."""


class Runnable(ABC):
    """A worker. `stop` may be called from anywhere; all else belongs to the loop that runs it."""

    def __init__(self, name: str, options: WorkerOptions, clock: Clock, dice: RandomSource) -> None:
        if not isinstance(options, WorkerOptions):
            raise InvalidOptionError("options", options, "a WorkerOptions")
        self._name = name
        self._options = options
        self._clock = clock
        self._dice = dice
        self._counts = WorkerStats()
        self._served: Served | None = None
        self._report = ShutdownReport()
        self._is_running = False
        self._loop: asyncio.AbstractEventLoop | None = None
        self._stops = 0
        self._beside: Beside | None = None

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._name})"

    @property
    def options(self) -> WorkerOptions:
        """What it was told."""
        return self._options

    @property
    def stats(self) -> WorkerStats:
        """A snapshot of the counters since the worker was made."""
        return self._counts.copy()

    @property
    def running(self) -> int:
        """How many handlers run now."""
        return 0 if self._served is None else self._served.running

    @property
    def is_stopping(self) -> bool:
        """Whether it was asked to stop, and has not ended yet."""
        return self._stops > 0

    def health(self) -> Sequence[ConsumerHealth]:
        """Return how each queue stands; empty before it has begun and after it has ended. In the loop that runs it."""
        return () if self._served is None else self._served.vitals()

    def current_report(self) -> ShutdownReport:
        """Return the last report; while it serves, what is known of the jobs held. From any thread.

        Jobs whose end is not told to the server yet are abandoned in it: they are, if the process ends now.
        """
        return self._report if self._served is None else self._served.report_now()

    async def run(self, *, ctrl_c_raises: bool = True) -> ShutdownReport:
        """Serve until `stop`, and return what became of the jobs that were running then. May be run again afterwards.

        When it is cancelled it stops at once, hands back what it holds and lets the cancellation go on. Raises what
        made one of its loops crash, after the same: a client that was closed or refused for good (`ClosedError`,
        `AuthenticationError`, …), or a bug. Other errors of the server or the link never end it. Raises `AlreadyRunningError` when
        it runs already.

        `ctrl_c_raises=False` says that this loop handles SIGINT (`loop.add_signal_handler`), as `run_until_signal`
        does. A KeyboardInterrupt in a coroutine handler is the handler's own then, and fails its attempt like anything
        else it raises. By default it may be the user's Ctrl-C as well: it fails the attempt, and the worker stops at
        once, hands back what it holds and raises it.
        """
        if self._is_running:
            raise AlreadyRunningError(self._name)
        self._is_running = True
        self._loop = asyncio.get_running_loop()
        try:
            async with self._begun(ctrl_c_raises=ctrl_c_raises) as served:
                self._served = served
                self._pass_on()
                self._report = await served.serve()
                self._served = None  # what was made for it is taken down now, and the report is there already
            return self._report
        finally:
            self._is_running = False
            self._served = None
            self._loop = None
            self._stops = 0

    async def __aenter__(self) -> Self:
        """Run beside the block: for scripts, tests and small services. At its end stop as `stop` does, and wait for it.

        A worker that goes down cancels the block, and raises there what it went down with.
        """
        if self._beside is not None:
            raise AlreadyRunningError(self._name)
        self._beside = Beside(self.run())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        beside, self._beside = self._beside, None
        assert beside is not None
        if not beside.is_over:
            self.stop()
        await beside.ended(kind)

    def stop(self) -> None:
        """Ask it to stop and return at once. From the loop, from any thread and from a signal handler.

        The first call ends fetching and lets running jobs finish within `grace_ms`; a second one cancels them and
        hands them back at once. Before `run`, it makes the next `run` end as soon as it has begun.
        """
        self._stops += 1
        loop = self._loop
        if loop is not None:
            with contextlib.suppress(RuntimeError):  # the loop was closed: there is nothing left to stop
                loop.call_soon_threadsafe(self._pass_on)

    @abstractmethod
    def _begun(self, *, ctrl_c_raises: bool) -> contextlib.AbstractAsyncContextManager[Served]:
        """Make what one run needs, and take it down afterwards."""

    def _pass_on(self) -> None:
        if self._served is None:
            return
        if self._stops == 1 and self._options.grace_ms and (running := self._served.running):
            LOG.info(  # until they have ended nothing else is seen of the stop
                "the worker is told to stop and lets %s finish, for %g s at most; a second signal hands back at once"
                " what still runs",
                pluralize(running, "job"),
                self._options.grace_ms / 1000,
            )
        self._served.asked_to_stop(self._stops)
