"""The worker that `echomq worker` runs in each worker process, or in its own process with `--single-process`."""

import asyncio
import os
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from typing import Any, Final

from echomq._utils.validation import check_unchanged
from echomq.app import EchoMQ, state_of
from echomq.engine.session.session import keep_sessions_open
from echomq.engine.worker.job import ActiveJob
from echomq.engine.worker.shutdown import ShutdownReport
from echomq.engine.worker.siblings.table import Siblings
from echomq.protocol.ids import JobId
from echomq.protocol.records import Token
from echomq.supervisor.config import RuntimeConfig
from echomq.supervisor.worker_process.loader import exit_if_patched, wrap_lifespan
from echomq.wiring.consumers import poll_scale
from echomq.wiring.worker import ManagedWorker, Supervision

_BURST_POLL_INTERVAL_S: Final = 0.2  # Short, because `--burst` waits for the worker's periodic work before it exits.


@asynccontextmanager
async def _check_variables(app: EchoMQ, config: RuntimeConfig) -> AsyncIterator[None]:
    """Fail the startup if the application has changed one of echomq's environment variables after it was read.

    This runs as the last lifespan, so it sees the changes of the import and of all other lifespans.
    """
    state_of(app).settings.check_unchanged()  # Task processes inherit the new values, and could use another server.
    hint = (
        "The command reads its options before it imports the application, so `load_dotenv()` is too late for them."
        " Export the variable, pass its flag, or start the worker with `dotenv run -- echomq worker`."
    )
    check_unchanged(config.variables, os.environ, reader="`echomq worker`", hint=hint)
    yield


class CommandLineWorker(ManagedWorker):
    """A `Worker` that is configured from the command's flags, with extra methods for the process that hosts it."""

    def __init__(
        self,
        app: EchoMQ,
        queues: Mapping[str, int],
        config: RuntimeConfig,
        supervision: Supervision | None = None,
        siblings: Siblings | None = None,
    ) -> None:
        options = config.options
        if config.burst:
            # A fetch reserves a slot, so more frequent polls of empty queues could keep the other queues from fetching.
            stretch = max(1, len(queues) / poll_scale(app, queues))
            options = replace(options, poll_interval=_BURST_POLL_INTERVAL_S * stretch)
        super().__init__(
            app,
            queues,
            strict_priority=config.strict_priority,
            max_jobs=config.max_jobs,
            options=options,
            lifespans=[*map(wrap_lifespan, state_of(app).lifespans), partial(_check_variables, app, config)],
            use_subprocesses=not config.single_process,
        )
        self._supervision = supervision
        self._prefers_task_processes = supervision is not None and options.process_pool_size != 0
        self._ends_process = True
        self._siblings = siblings

    async def arun(self, *, ctrl_c_raises: bool = True) -> ShutdownReport:
        """Run the worker, and keep the application's connections open if any handler is still running afterwards.

        Such a handler may yet commit a database transaction, whose jobs are enqueued after the commit.
        """
        report = await super().arun(ctrl_c_raises=ctrl_c_raises)
        if report.still_running:
            keep_sessions_open()
        return report

    def _check_patches(self) -> None:
        exit_if_patched()

    @property
    def reached_max_jobs(self) -> bool:
        """Whether the worker has started `max_jobs` jobs."""
        return self._job_limit is not None and not self._job_limit.remaining

    @property
    def is_idle(self) -> bool:
        """Whether no job is using memory: none is running or awaiting its acknowledgement, and no hook is running."""
        consumers = () if self._consumers is None else self._consumers.consumers
        return not any(each.queue.active or each.executor.running or each.executor.hooks.pending for each in consumers)

    def poll(self, *, unless_after_ms: int | None) -> None:
        """Find out whether the queues are empty without waiting for their next polls. See `ConsumerSet.poll`."""
        if self._consumers is not None:
            self._consumers.poll(unless_after_ms=unless_after_ms)

    def find_job(self, task: "asyncio.Task[Any] | None") -> ActiveJob | None:
        """Return the job to blame for a blocked event loop, given the loop's current asyncio task. Thread-safe."""
        consumers = self._consumers
        jobs = () if consumers is None else consumers.running_jobs()
        found = next((job for job in jobs if job.is_decoding or (task is not None and job.asyncio_task is task)), None)
        # A batch handler runs several jobs at once. Prefer a job that still has a record in the supervisor's table.
        return None if found is None else min(found.members, key=lambda job: job.lease.table is None, default=None)

    def fail_timed_out(self, key_prefix: bytes, job_id: JobId, token: Token, *, reason: str | None) -> None:
        """Fail an attempt that timed out in another worker process, which the supervisor has replaced."""
        if self._consumers is not None:
            self._consumers.fail_timed_out(key_prefix, job_id, token, reason=reason)
