"""Retry or delete dead jobs in the background.

An operation runs in the web process that started it. Its progress and its stop request are kept on the server, because
the next request may reach another process.
"""

import asyncio
import logging
import secrets
from contextlib import suppress
from typing import Final, Literal

import msgspec

from echomq._utils.aio import allow_abandoning, wait_event
from echomq.app import EchoMQ
from echomq.client import BulkProgress
from echomq.dashboard.formatting import clip
from echomq.dashboard.scans import Scans
from echomq.errors import EchoMQError, OutOfMemoryError
from echomq.protocol.call import Reply

__all__ = ["BulkRun", "BulkRuns"]

_MAX_REPORT_INTERVAL_S: Final = 5.0
_LOCK_TTL_MS: Final = 30_000
_RECORD_TTL_MS: Final = 600_000
_STOP: Final = b"stop"

_log: Final = logging.getLogger("echomq.dashboard")


class BulkRun(msgspec.Struct, kw_only=True):
    """A bulk operation and its progress.

    Attributes:
        id: Distinguishes this run from the queue's other runs.
        operation: What happens to the jobs.
        description: Which jobs are selected, for display.
        group: The key of the error group, or None for all dead jobs.
        before_ms: Jobs that died after this Unix time, at which the user saw the preview, are left alone.
        reset_attempts: Whether retried jobs get their full number of attempts again.
        state: `interrupted` means that the web process ended.
        scanned: The number of dead jobs examined.
        total: The number of dead jobs to examine.
        affected: The number of jobs retried or deleted.
        error: Why the run failed.
    """

    id: str = msgspec.field(default_factory=lambda: secrets.token_hex(8))
    operation: Literal["retry", "delete"]
    description: str
    group: str | None
    before_ms: int
    reset_attempts: bool = False
    state: Literal["running", "stopping", "finished", "stopped", "failed", "interrupted"] = "running"
    scanned: int = 0
    total: int = 0
    affected: int = 0
    error: str | None = None

    @property
    def is_running(self) -> bool:
        """Whether jobs are still being changed."""
        return self.state in ("running", "stopping")


class _StopRequestedError(Exception):
    """Ends a run between two batches, which keeps its counts exact."""


class BulkRuns:
    """Starts, reports and stops bulk operations. A queue has at most one at a time, over all web processes."""

    def __init__(self, app: EchoMQ, scans: Scans) -> None:
        self._app = app
        self._scans = scans
        self._tasks: set[asyncio.Task[None]] = set()
        self._last_ended: dict[str, str] = {}  # Run ids by queue.

    async def start(self, queue: str, run: BulkRun) -> bool:
        """Start a run, or return False if the queue already has one."""
        try:
            if not await self._report(queue, run):
                return False
        except OutOfMemoryError:  # Deleting frees memory, so it goes ahead and reports as soon as it can.
            if run.operation != "delete":
                raise
        task = asyncio.create_task(self._supervise(queue, run))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        allow_abandoning(task)
        return True

    async def latest(self, queue: str) -> BulkRun | None:
        """Return the queue's current run, or one that ended in the last ten minutes."""
        run = await self._load(queue)
        if run is not None and run.is_running:
            holder = await self._command("GET", self._app.ajobs(queue).keys.bulk_lock)
            if holder == _STOP:
                run.state = "stopping"
            elif holder is None:  # It may have ended between the two reads.
                run = await self._load(queue)
                if run is not None and run.is_running:
                    run.state = "interrupted"
        if run is not None and not run.is_running and self._last_ended.get(queue) != run.id:
            self._last_ended[queue] = run.id
            self._scans.invalidate(("jobs",))
        return run

    async def stop(self, queue: str, run_id: str) -> bool:
        """Ask a run to stop, which takes a batch or two. Return False if it has already ended."""
        run, lock = await self.latest(queue), self._app.ajobs(queue).keys.bulk_lock
        if run is None or run.id != run_id:
            return False
        return await self._command("SET", lock, _STOP, "XX", "KEEPTTL") is not None

    async def aclose(self) -> None:
        """Interrupt the runs of this process."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _supervise(self, queue: str, run: BulkRun) -> None:
        """Run the work, and after each batch report its progress and check for a stop request."""
        progressed = asyncio.Event()
        work = asyncio.create_task(self._work(queue, run, progressed))
        work.add_done_callback(lambda _: progressed.set())
        allow_abandoning(work)
        try:
            while not work.done():
                await wait_event(progressed, _MAX_REPORT_INTERVAL_S)
                progressed.clear()
                with suppress(EchoMQError):  # An outage fails the work too.
                    if not await self._report(queue, run) and run.is_running:
                        run.state = "stopping"
        except asyncio.CancelledError:
            work.cancel()
            await self._finish(queue, run)
            raise
        await self._finish(queue, run)

    async def _work(self, queue: str, run: BulkRun, progressed: asyncio.Event) -> None:
        def on_progress(progress: BulkProgress) -> None:
            run.scanned, run.total, run.affected = progress.scanned, progress.total, progress.affected
            if run.state == "stopping":
                raise _StopRequestedError
            progressed.set()

        history = self._app.ahistory()
        try:
            min_age = max(await self._app.session_manager.anow_ms() - run.before_ms, 0) / 1000
            if run.operation == "delete":
                await history.delete_dead(queue, group=run.group, min_age=min_age, on_progress=on_progress)
            else:
                await history.retry_dead(
                    queue,
                    group=run.group,
                    min_age=min_age,
                    reset_attempts=run.reset_attempts,
                    cancelled=run.group is not None,  # Cancelled jobs are retried only if their group is chosen.
                    on_progress=on_progress,
                )
        except _StopRequestedError:
            run.state = "stopped"
        except EchoMQError as error:
            _log.warning("queue %s: the bulk %s failed after %d jobs: %s", queue, run.operation, run.affected, error)
            run.state, run.error = "failed", clip(error, 300)
        else:
            run.state = "finished"

    async def _report(self, queue: str, run: BulkRun) -> bool:
        """Take or renew the lock and save the progress. Return False if another run or a stop request holds it."""
        lock = self._app.ajobs(queue).keys.bulk_lock
        holder = await self._command("GET", lock)
        if holder == run.id.encode():
            await self._command("PEXPIRE", lock, _LOCK_TTL_MS)
        elif holder is not None or await self._command("SET", lock, run.id, "NX", "PX", _LOCK_TTL_MS) is None:
            return False
        await self._save(queue, run)
        return True

    async def _finish(self, queue: str, run: BulkRun) -> None:
        lock = self._app.ajobs(queue).keys.bulk_lock
        if run.is_running:
            run.state = "interrupted"
        with suppress(EchoMQError):  # The lock then expires, and readers report the run as interrupted.
            if await self._command("GET", lock) in (run.id.encode(), _STOP, None):  # Otherwise a newer run has it.
                await self._save(queue, run)
                await self._command("DEL", lock)

    async def _save(self, queue: str, run: BulkRun) -> None:
        await self._command("SET", self._app.ajobs(queue).keys.bulk, msgspec.json.encode(run), "PX", _RECORD_TTL_MS)

    async def _load(self, queue: str) -> BulkRun | None:
        stored = await self._command("GET", self._app.ajobs(queue).keys.bulk)
        with suppress(msgspec.DecodeError, ValueError):
            return msgspec.json.decode(stored, type=BulkRun) if isinstance(stored, bytes) else None
        return None

    async def _command(self, name: str, key: bytes, *arguments: bytes | str | int) -> Reply:
        return await self._app.async_clients.runner.command(name, key, *arguments, key=key)
