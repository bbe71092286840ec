"""How this process is, as it says itself when it is asked."""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Sequence
from dataclasses import asdict

from echomq.app import EchoMQ
from echomq.clock import SYSTEM_CLOCK
from echomq.process.health import serve_health
from echomq.process.plan import RuntimeConfig
from echomq.process.pulse import HealthReport
from echomq.process.watchdog import LOOK_EVERY_S, Watchdog
from echomq.worker import Worker
from echomq.worker.memory import rss_bytes

__all__ = ["Checkup"]


class Checkup:
    """Looks after one worker in its loop."""

    def __init__(self, app: EchoMQ, worker: Worker, *, stall_ms: int) -> None:
        self.stall_ms = stall_ms
        self._app = app
        self._worker = worker
        self._watchdog = Watchdog(stall_ms=stall_ms)
        self._has_begun = False

    def pulse(self) -> HealthReport:
        """Return how it is now."""
        worker = self._worker
        return HealthReport(
            pid=os.getpid(),
            why_dead=self._look(),
            why_unready=self._why_unready(),
            running=worker.running,
            rss_bytes=rss_bytes(),
            counts=asdict(worker.stats),
        )

    async def look_again_and_again(self) -> None:
        """Keep the watchdog's memory fresh."""
        while True:
            self._look()
            await asyncio.sleep(LOOK_EVERY_S)

    @contextlib.asynccontextmanager
    async def told(self, plan: RuntimeConfig) -> AsyncIterator[None]:
        """Tell it over HTTP while the block runs, if the plan says where."""
        if plan.health_port is None:
            yield
            return

        async def ask() -> Sequence[HealthReport]:
            return [self.pulse()]

        async with serve_health(ask, plan.health_host, plan.health_port):
            yield

    def _look(self) -> str:
        vitals = self._worker.health()
        if self._worker.is_stopping:  # it asks for nothing any more, as it should
            vitals = [each for each in vitals if each.crash]
        self._has_begun = self._has_begun or bool(vitals)
        return self._watchdog.look(vitals, SYSTEM_CLOCK.monotonic_ms())

    def _why_unready(self) -> str:
        if self._worker.is_stopping:
            return "the worker is stopping"
        if not self._worker.health():
            return "the worker has ended" if self._has_begun else "the worker has not begun yet"
        if self._app.way() is None:
            return "there is no connection to the server"
        return ""
