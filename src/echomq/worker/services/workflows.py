"""Keeps the workflows and flows of one queue or shard moving.

A finished step only leaves an entry in its queue's outbox. The steps that follow are enqueued when a client pumps that
outbox, so a worker pumps as soon as it has acknowledged a step. It also pumps periodically, which covers the children
of flows, jobs that were deleted, and workers that died between the two calls. In an idle worker, that is
left to the sweep of `Maintenance`.
"""

import asyncio
import contextlib
from collections.abc import Sized
from functools import partial
from math import inf
from typing import Final

from echomq._utils.clock import SYSTEM_CLOCK, RandomSource
from echomq.client._async.queue.workflows import AsyncWorkflows
from echomq.errors import EchoMQError
from echomq.worker.log import describe_shard
from echomq.worker.options import WorkerOptions
from echomq.worker.service import BatchResult, OutageLogger, PeriodicService
from echomq.worker.stats import FetchStatus, WorkerStats

__all__ = ["WorkflowPump"]

_BUSY_INTERVAL_MS: Final = 1_000
_BACKLOG_DELAY_S: Final = 0.05
"""While jobs are waiting anyway, outcomes are collected for this long, so that one pump delivers many."""
_ACTIVITY_WINDOW_S: Final = 60
"""For this long after it has advanced a workflow, an idle worker checks as often as a busy one."""


class WorkflowPump:
    """The services that pump and sweep one shard. The caller starts the `services` and calls `close`.

    Args:
        workflows: The client for the shard.
        options: The worker's options.
        stats: The worker's counters.
        fetch: The status of the queue's fetcher.
        running: The queue's running jobs.
        rng: Source of jitter.
        outage: Logs connection failures.
    """

    def __init__(
        self,
        workflows: AsyncWorkflows,
        options: WorkerOptions,
        stats: WorkerStats,
        fetch: FetchStatus,
        running: Sized,
        *,
        rng: RandomSource,
        outage: OutageLogger,
    ) -> None:
        self._workflows = workflows
        self._fetch = fetch
        self._timer: asyncio.TimerHandle | None = None
        self._is_due = True  # Whether a job may have reported since the last pump began.
        self._is_urgent = False
        self._is_pumping = False
        self._is_pipelined = False  # Whether a pump that follows the ack in flight can be expected to find its entry.
        self._active_until = -inf

        def is_quiet() -> bool:
            return not (fetch.has_backlog or running) and SYSTEM_CLOCK.monotonic() > self._active_until

        periodic = partial(
            PeriodicService,
            queue=describe_shard(workflows.keys),
            stats=stats,
            rng=rng,
            outage=outage,
            interval_ms=min(_BUSY_INTERVAL_MS, options.poll_interval_ms),
        )
        self._pump_service = periodic("pump", self._pump, is_suspended=lambda: is_quiet() and not self._is_due)
        self.services = [self._pump_service, periodic("workflow sweep", self._sweep, is_suspended=is_quiet)]
        for service in self.services:
            service.trigger()

    @property
    def is_busy(self) -> bool:
        """Whether a pump that may enqueue jobs is due or in progress."""
        return self._is_due or self._is_pumping

    def pipeline_behind_ack(self) -> None:
        """Pump without waiting for the reply to the ack that is being sent. This saves chains a round trip."""
        if not self._fetch.has_backlog:
            self._is_pipelined = not self._is_pumping
            self._pump_service.trigger()

    def record_acks(self, *, has_steps: bool) -> None:
        """Record that jobs have ended. Pumps soon if one is known to be part of a workflow."""
        self._is_due = True
        self._is_urgent |= has_steps
        if has_steps and not self._is_pipelined:
            if not self._fetch.has_backlog:
                self._pump_service.trigger()
            elif self._timer is None:
                self._timer = asyncio.get_running_loop().call_later(_BACKLOG_DELAY_S, self._pump_service.trigger)
        self._is_pipelined = False

    async def close(self, *, timeout_ms: int) -> None:
        """Stop the services, and enqueue the steps that follow the last ones that this worker ran."""
        self._cancel_timer()
        for service in self.services:
            service.stop()
        await asyncio.gather(*(service.join(timeout_ms=timeout_ms) for service in self.services))
        if self._is_urgent:
            with contextlib.suppress(EchoMQError, TimeoutError):  # Another worker pumps later.
                await asyncio.wait_for(self._workflows.pump(), timeout_ms / 1000)

    async def _pump(self) -> BatchResult:
        self._is_due, self._is_urgent, self._is_pumping = False, False, True
        self._cancel_timer()
        try:
            work = await self._workflows.pump()
        finally:
            self._is_pumping = False
        if not work:  # A pipelined pump has overtaken its ack, for example because the ack's script had to be reloaded.
            self._is_pipelined = False
            if self._is_urgent:
                self._pump_service.trigger()
        return self._record(work)

    async def _sweep(self) -> BatchResult:
        return self._record(await self._workflows.sweep())

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _record(self, work: int) -> BatchResult:
        if work:
            self._active_until = SYSTEM_CLOCK.monotonic() + _ACTIVITY_WINDOW_S
        return BatchResult(moved=work > 0, more=False)
