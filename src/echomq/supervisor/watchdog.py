"""Looks after the leases and hard timeouts of one worker process's jobs when that process cannot.

This runs in the supervisor, with one `Watchdog` for each worker process. It reads the process's `JobTable`, which is
shared memory with a record for each claimed job. A responsive process needs no help. The watchdog acts in three cases:

- A task holds the GIL or blocks the event loop. `keep_leases` renews the leases, so that no other worker takes the
  jobs. During a shutdown, `mark_jobs` likewise tells the server that the command has been told to stop.
- The event loop stays blocked while a job is *overdue*, that is, past its hard timeout. `wait_until_hung` returns, and
  the caller kills the process.
- The process has exited and left jobs behind. `recover_jobs` or `recover_after_crash` *releases* them, which returns
  them to the queue without using an attempt. A job that has timed out, or that must have caused the crash, loses an
  attempt instead.
"""

import asyncio
import contextlib
import signal
from collections.abc import Callable, Sequence
from itertools import starmap
from typing import Final

import psutil

from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.log_throttle import LogThrottle
from echomq._utils.text import pluralize
from echomq.connector.aio.connector import AsyncConnector
from echomq.engine.worker.job_table import JobTable, RecordState, TableField, TableRecord
from echomq.engine.worker.options import renewal_timeout_ms
from echomq.errors import EchoMQError
from echomq.features.task_processes.debugging import describe_crash
from echomq.protocol.ack.calls import RELEASE, RETRY, CutOff, bury, release, release_cut_off, retry
from echomq.protocol.ack.records import Abandoned, Released
from echomq.protocol.attempt.calls import (
    EXTEND_MANY,
    MARK_STARTED,
    MARK_STOPPING,
    extend_many,
    mark_started,
    mark_stopping,
)
from echomq.protocol.call import Call
from echomq.protocol.keys import QueueKeys
from echomq.protocol.scripts import load_script
from echomq.protocol.sizes import MAX_BATCH_SIZE
from echomq.supervisor.control import TimedOutJob, WorkerReady
from echomq.supervisor.log_config import LOG

_TRANSITIONS: Final = (EXTEND_MANY, MARK_STARTED, MARK_STOPPING, RELEASE, RETRY)  # All that this module sends.
_MAX_TICK_MS: Final = 250
_MARK_INTERVAL_S: Final = 0.5  # Long enough for a responsive event loop to tick.
_MAX_LOGGED_JOBS: Final = 10
_UNRESPONSIVE_MS: Final = 2_000
"""How long the event loop must be silent before an overdue job gets the process killed instead of drained."""
_BLOCKED_OTHERS: Final = "Job blocked the event loop beyond the timeout of another job"
_BLOCKED_REPLACEMENT: Final = "Job kept its process from exiting beyond --drain-timeout"
_ERROR_LOST: Final = "The attempt failed, but its worker process exited before it could record the error"


class Watchdog:
    """Renews the leases that a worker process cannot renew, and detects when it cannot enforce a timeout.

    Args:
        table: The process's jobs.
        ready: The server and queues of the process.
        lease_ms: The lease duration.
        max_attempts: The attempt limit for jobs that have none.

    Attributes:
        released: The ids of the jobs that were released after the process had exited.
    """

    def __init__(self, table: JobTable, ready: WorkerReady, *, lease_ms: int, max_attempts: int) -> None:
        self.released: list[str] = []
        self._table = table
        self._keys = [QueueKeys.from_key(prefix) for prefix in ready.key_prefixes]
        self._connector = AsyncConnector(ready.connection)  # Connects on first use, which is normally never.
        self._lease_ms = lease_ms
        self._max_attempts = max_attempts
        self._tick_ms = min(lease_ms // 10, _MAX_TICK_MS)
        self._log_throttles = [LogThrottle() for _ in self._keys]
        self._timed_out: list[TableRecord] | None = None
        self._blame = _BLOCKED_OTHERS  # The error of a job that is timed out before its own deadline.

    async def aclose(self) -> None:
        """Disconnect from the server."""
        await self._connector.close()

    async def keep_leases(self, is_alive: Callable[[], bool]) -> None:
        """Renew leases that are half over for as long as `is_alive` returns true. Runs until cancelled.

        The process's own heartbeat renews a lease after a third of its duration. A lease is therefore only half over if
        that heartbeat is stalled.
        """
        # Read the Lua scripts now, because a deployment may replace or delete their files before they are needed.
        for transition in _TRANSITIONS:
            load_script(transition)
        renewals: dict[int, asyncio.Task[None]] = {}  # One per queue, so that a failed cluster node delays no other.
        async with asyncio.TaskGroup() as group:
            while True:
                cutoff_ms = SYSTEM_CLOCK.monotonic_ms() + self._lease_ms // 2
                due = [record for record in self._table.records() if 0 < record.lease_deadline_ms <= cutoff_ms]
                if due and is_alive():
                    for number, records in _by_queue(due).items():
                        if number not in renewals or renewals[number].done():
                            renewals[number] = group.create_task(self._renew(number, records))
                await asyncio.sleep(self._tick_ms / 1000)

    async def mark_jobs(self) -> None:
        """Mark the jobs as those of a stopping worker while the process is unable to. Runs until cancelled."""

        async def mark(queue_number: int, records: Sequence[TableRecord]) -> None:
            with contextlib.suppress(EchoMQError):  # The renewals report it.
                for start in range(0, len(records), MAX_BATCH_SIZE):
                    attempts = [(record.job_id, record.token) for record in records[start : start + MAX_BATCH_SIZE]]
                    call = mark_stopping(self._keys[queue_number], attempts)
                    await self._connector.run(call, reply_timeout_ms=renewal_timeout_ms(self._lease_ms))

        while True:
            loop_ticks = self._table[TableField.LOOP_TICKS]
            await asyncio.sleep(_MARK_INTERVAL_S)
            if loop_ticks == self._table[TableField.LOOP_TICKS]:
                await asyncio.gather(*starmap(mark, _by_queue(self._table.records()).items()))

    async def wait_until_hung(self, is_alive: Callable[[], bool]) -> list[TableRecord]:
        """Wait until a job is overdue and the event loop is not responding, and return the jobs that are to blame."""
        loop_ticks, silent_ms = -1, 0
        while True:
            await asyncio.sleep(_MAX_TICK_MS / 1000)
            # Count checks rather than elapsed time, which also passes while the supervisor itself is not running.
            previous, loop_ticks = loop_ticks, self._table[TableField.LOOP_TICKS]
            silent_ms = silent_ms + _MAX_TICK_MS if loop_ticks == previous and is_alive() else 0
            if silent_ms >= _UNRESPONSIVE_MS and (timed_out := self._find_timed_out()):
                self._timed_out = timed_out
                return timed_out

    def time_out_running_jobs(self) -> None:
        """Have `recover_jobs` treat every job that is running now as timed out."""
        running = (RecordState.RUNNING, RecordState.IN_TASK_PROCESS, RecordState.INACTIVE)
        self._timed_out = [record for record in self._table.records() if record.state in running]
        self._blame = _BLOCKED_REPLACEMENT

    async def recover_jobs(self) -> list[TimedOutJob]:
        """After any exit but a crash, release the jobs that are left, except for the timed-out jobs.

        The timed-out jobs are returned, so that the supervisor can have a live worker process fail them. Their records
        stay in the table for `renew_remaining`.
        """
        now_ms = SYSTEM_CLOCK.monotonic_ms()
        timed_out = self._find_timed_out() if self._timed_out is None else self._timed_out
        positions = {record.position for record in timed_out}
        others = [record for record in self._table.records() if record.position not in positions]
        for record in others:
            self._table.remove(record.position)
        await self._release(others, "shutdown")
        return [
            TimedOutJob(
                self._keys[record.queue_number].base,
                str(record.job_id),
                record.token.encode(),
                None if record.is_overdue(now_ms) else self._blame,
            )
            for record in timed_out
        ]

    async def recover_after_crash(self, exit_code: int, dump: str, *, has_had_siblings: bool) -> None:
        """Requeue the jobs of a crashed process. If only one job can have caused the crash, that job loses an attempt.

        If the cause is in doubt, the running jobs are released and marked as involved in a crash. A job with such marks
        can become a *suspect*, which runs alone so that the next crash identifies it.

        SIGKILL usually means that the memory has run out. In that case, jobs in task processes and the supervisor's
        other worker processes (`has_had_siblings`) are possible causes too. Either leaves the cause in doubt, unless
        the job ran alone as a suspect (`HAS_WHOLE_COMMAND`).
        """
        is_killed = exit_code == -signal.SIGKILL
        states = (RecordState.RUNNING, RecordState.IN_TASK_PROCESS) if is_killed else (RecordState.RUNNING,)
        records, timed_out = self._table.records(), self._find_timed_out()
        running = [record for record in records if record.state in states]
        await self._release(timed_out, "timeout")
        may_be_for_others = is_killed and not self._table[TableField.HAS_WHOLE_COMMAND]
        if len(running) > 1:
            doubt = "while several jobs were running, so another job may be the cause"
        elif may_be_for_others and has_had_siblings:
            doubt = "beside other worker processes, which may have used up the memory"
        elif may_be_for_others and any(record.state is RecordState.IN_TASK_PROCESS for record in running):
            doubt = "while its job was running in a task process"
        else:
            doubt = ""
        circumstance = doubt or "while only this job was running"
        report = f"Worker process {describe_crash(exit_code, dump, circumstance=circumstance)}"
        involved = [record for record in running if record not in timed_out]
        if involved and doubt:
            job_ids = ", ".join(str(record.job_id) for record in involved[:_MAX_LOGGED_JOBS])
            LOG.warning("The process crashed %s. Its jobs included %s", doubt, job_ids)
            await self._release(involved, "crash", report, crashed=True)
        elif involved:
            await self._charge(involved[0], report)
        others = [record for record in records if record not in running and record not in timed_out]
        await self._release(others, "crash")

    async def renew_remaining(self) -> set[tuple[str, bytes]]:
        """After `recover_jobs`, renew the remaining leases and return the attempts that have yet to be failed."""
        remaining = _by_queue([record for record in self._table.records() if record.lease_deadline_ms])
        await asyncio.gather(*starmap(self._renew, remaining.items()))
        records = self._table.records()
        return {(str(record.job_id), record.token.encode()) for record in records if record.lease_deadline_ms}

    async def abandon_remaining(self) -> None:
        """Give up on the timed-out attempts that no process has failed. The next worker to reap them records that."""
        await self._release([record for record in self._table.records() if record.lease_deadline_ms], "timeout")

    def _find_timed_out(self) -> list[TableRecord]:
        blocking = self._table[TableField.BLOCKING_POSITION]
        return find_timed_out(self._table.records(), blocking, now_ms=SYSTEM_CLOCK.monotonic_ms())

    async def _renew(self, queue_number: int, due: Sequence[TableRecord]) -> None:
        records = due[:MAX_BATCH_SIZE]  # The rest are still due at the next tick.
        leases = [(record.job_id, record.token) for record in records]
        call = extend_many(self._keys[queue_number], leases, lease_ms=self._lease_ms)
        deadline_ms = SYSTEM_CLOCK.monotonic_ms() + self._lease_ms
        log_throttle = self._log_throttles[queue_number]
        try:
            verdict = await self._connector.run(call, reply_timeout_ms=renewal_timeout_ms(self._lease_ms))
        except EchoMQError as error:
            LOG.log(log_throttle.level(error), "Supervisor failed to renew leases: %s", error)
            return
        # The reply lists the jobs whose lease was not renewed. A deadline of 0 stops further renewals of such a job.
        rejected, current = set(verdict.job_ids), set(self._table.records())
        # Skip the records that changed during the call, because the process has acknowledged or renewed those jobs.
        for record in current.intersection(records):
            self._table.set_lease_deadline(record.position, 0 if record.job_id in rejected else deadline_ms)
        log_throttle.reset()

    async def _charge(self, record: TableRecord, report: str) -> None:
        """Make the job that caused a crash lose an attempt, by letting its lease expire now.

        The worker that recovers the expired lease applies the attempt limits and runs the failure hooks.
        """
        LOG.error("Job %s was the only one running when the process crashed", record.job_id)
        keys, attempt = self._keys[record.queue_number], [(record.job_id, record.token)]
        try:
            await self._connector.run(mark_started(keys, attempt))
            await self._connector.run(release_cut_off(keys, record.job_id, record.token, "culprit", report=report))
        except EchoMQError as error:
            LOG.error("Failed to record the crash of job %s; it runs after its lease expires: %s", record.job_id, error)

    def _release_call(self, record: TableRecord, cause: CutOff, report: str, *, crashed: bool) -> Call[object]:
        """Return the call that ends a lease. A job that had already failed is still retried or dead-lettered."""
        keys, job_id, token, state = self._keys[record.queue_number], record.job_id, record.token, record.state
        if state is RecordState.DEAD:
            return bury(keys, job_id, token, error=_ERROR_LOST)
        if state is RecordState.FAILED:
            return retry(keys, job_id, token, delay_ms=0, max_attempts=self._max_attempts, error=_ERROR_LOST)
        if state is RecordState.WAITING:
            return release(keys, job_id, token, unstarted=True)
        return release_cut_off(keys, job_id, token, cause, crashed=crashed, report=report)

    async def _release(
        self, records: Sequence[TableRecord], cause: CutOff, report: str = "", *, crashed: bool = False
    ) -> None:
        if not records:
            return
        calls = [self._release_call(record, cause, report, crashed=crashed) for record in records]
        try:
            verdicts = await self._connector.run_all(calls)
        except EchoMQError as error:
            LOG.error(
                "Failed to release %s; they run after their leases expire: %s", pluralize(len(calls), "job"), error
            )
            return
        if released := [str(verdict.job_id) for verdict in verdicts if isinstance(verdict, Released)]:
            self.released += released
            LOG.info("Released %s of the exited process without using an attempt", pluralize(len(released), "job"))
        if abandoned := [str(verdict.job_id) for verdict in verdicts if isinstance(verdict, Abandoned)]:
            reason = "had timed out" if cause == "timeout" else "must not start twice"
            job_ids = ", ".join(abandoned[:_MAX_LOGGED_JOBS])
            message = "The next worker records a failed attempt for %s that %s: %s"
            LOG.warning(message, pluralize(len(abandoned), "job"), reason, job_ids)


def find_timed_out(records: Sequence[TableRecord], blocking_position: int, *, now_ms: int) -> list[TableRecord]:
    """Return the jobs whose attempt fails when their process is replaced, or none if no job is overdue.

    `blocking_position` identifies the record of the job that is blocking the event loop, if there is one. That job
    fails in place of the overdue jobs that need the loop to finish. For example, async job A blocks the loop, and async
    job B passes its timeout meanwhile. Only A is returned. An overdue job in a thread does not need the loop, so it
    would be returned too.
    """
    overdue = [record for record in records if record.is_overdue(now_ms)]
    blocking = [record for record in records if record.position == blocking_position]
    if not overdue or not blocking:
        return overdue
    return blocking + [record for record in overdue if not record.needs_loop and record not in blocking]


def is_suspended(pid: int) -> bool:
    """Return whether a process has been stopped by a signal."""
    try:
        return psutil.Process(pid).status() == psutil.STATUS_STOPPED
    except Exception:  # It has exited, or /proc is restricted.
        return False


def _by_queue(records: Sequence[TableRecord]) -> dict[int, list[TableRecord]]:
    groups: dict[int, list[TableRecord]] = {}
    for record in records:
        groups.setdefault(record.queue_number, []).append(record)
    return groups
