"""The processes that run a worker's `cpu=True` tasks: started as needed, killed and replaced when one has to end.

The pools of the standard library cannot kill what runs too long, and are broken as a whole when one process dies. Here
each process has a link and a session of its own: the death of one fails one attempt, and to end a run is to kill its
session, with every program that the task has started.

Where the machine starts no more of them (it bounds open files, processes and memory), a job waits for one that runs
others, and is put off when there is none: another worker may have one for it, and it is no failure of its own.
"""

import asyncio
import contextlib
import subprocess
from collections.abc import Awaitable, Callable
from typing import Final

from echomq.deaths import EXPIRED
from echomq.worker.log import LOG
from echomq.worker.process_talk import RunRequest, UpdateReply, UpdateRequest
from echomq.worker.repeats import LogThrottle
from echomq.worker.task_process import TaskProcess, _NotStartedError
from echomq.worker.verdict import Buried, Outcome, Postponed

__all__ = ["ProcessPool"]

_REAP_S: Final = 2.0
"""So long the system may take to end a process that was killed."""

# So long a job keeps its place where no process can be started, or a worker would put off a whole queue at once; and so
# long it is put off then.
_SPAWN_RETRY_DELAY_S: Final = 1.0
_NO_PROCESS_DEFER_MS: Final = 5_000


class ProcessPool:
    """Runs orders, each in one of `most` processes at most. One more waits until one is free.

    A process that uses more than `memory_max_bytes` after a run, or has lost its standard streams, runs no other.
    """

    def __init__(self, most: int, *, memory_max_bytes: int | None = None) -> None:
        self._memory_max_bytes = memory_max_bytes
        self._room = asyncio.Semaphore(most)
        self._free: list[TaskProcess] = []
        self._all: set[TaskProcess] = set()
        self._reaping: dict[asyncio.Task[None], TaskProcess] = {}
        self._is_closed = False
        self._repeats = LogThrottle()

    async def run(
        self,
        order: RunRequest,
        *,
        on_begin: Callable[[], None],
        tell: Callable[[UpdateRequest], Awaitable[UpdateReply]],
        expires_s: float | None = None,
    ) -> Outcome:
        """Run an attempt and return how it ended.

        `on_begin` is called when its time begins, `tell` for what it reports. `Buried` when no process has become free
        by `expires_s`, an instant of the loop's clock.
        When it is cancelled, the process is killed. `Postponed` also where there is no process for it. Raises
        `TaskProcessExitedError` when the process ended by itself, or did not say what a process says.
        """
        try:
            async with asyncio.timeout_at(expires_s):
                await self._room.acquire()
        except TimeoutError:
            return Buried(f"{EXPIRED}: no process for tasks with cpu=True was free in time", is_decided=True)
        try:
            process = self._used()
            if process is not None:
                with contextlib.suppress(
                    _NotStartedError
                ):  # it was lost while it was idle: that is no matter of this job's
                    return await self._run_by(process, order, on_begin, tell)
            process = await self._new() or self._used()
            if process is None:
                return Postponed(_NO_PROCESS_DEFER_MS)
            return await self._run_by(process, order, on_begin, tell)
        finally:
            self._room.release()

    async def _run_by(
        self,
        process: TaskProcess,
        order: RunRequest,
        on_begin: Callable[[], None],
        tell: Callable[[UpdateRequest], Awaitable[UpdateReply]],
    ) -> Outcome:
        try:
            outcome = await process.run(order, on_begin, tell)
        except BaseException:
            self._replace(process)
            raise
        if not process.has_streams:
            LOG.warning("process %d has lost its standard streams in job %s: it ends", process.pid, order.job)
            self._replace(process)
        elif self._memory_max_bytes is None or process.rss_bytes <= self._memory_max_bytes:
            self._free.append(process)
        else:
            most = self._memory_max_bytes
            LOG.warning(
                "process %d uses %d bytes after job %s, and may use %d: it ends",
                process.pid,
                process.rss_bytes,
                order.job,
                most,
            )
            self._replace(process)
        return outcome

    def _used(self) -> TaskProcess | None:
        """Return a process that is free and lives, if there is one."""
        while self._free:
            process = self._free.pop()
            if process.is_alive:
                return process
            self._replace(process)
        return None

    @property
    def pids(self) -> list[int]:
        """The processes that there are."""
        return [process.pid for process in self._all]

    def close(self) -> None:
        """Kill all. Safe to repeat."""
        self._is_closed = True
        for process in list(self._all):
            process.close()
        for process in (*self._all, *self._reaping.values()):
            with contextlib.suppress(subprocess.TimeoutExpired):  # stuck in the kernel: it ends when it can
                process.reap(_REAP_S)
        self._all.clear()
        self._free.clear()

    async def _new(self) -> TaskProcess | None:
        """Start a process. None, after a while: the machine starts none."""
        if self._is_closed:
            raise asyncio.CancelledError("the worker has ended")
        try:
            process = await TaskProcess.start()
        except OSError as error:
            if self._repeats.should_log(str(error)):
                LOG.error(
                    "no process can be started for tasks with cpu=True: %s. Their jobs are put off and lose no attempt."
                    " See what bounds the worker's open files, processes and memory (`ulimit -a`)",
                    error,
                )
            await asyncio.sleep(_SPAWN_RETRY_DELAY_S)
            return None
        self._repeats.reset()
        self._all.add(process)
        return process

    def _replace(self, process: TaskProcess) -> None:
        """Kill a process. The next order that needs one starts another."""
        process.close()
        self._all.discard(process)
        reaping = asyncio.ensure_future(process.reaped())
        self._reaping[reaping] = process
        reaping.add_done_callback(self._reaping.pop)
