"""The processes that run a worker's `cpu=True` tasks: started as needed, killed and replaced when one has to end.

The pools of the standard library cannot kill what runs too long, and are broken as a whole when one process dies. Here
each process has a link and a session of its own: the death of one fails one attempt, and to end a run is to kill its
session, with every program that the task has started.

Where the machine starts no more of them (it bounds open files, processes and memory), a job waits for one that runs
others, and is put off when there is none: another worker may have one for it, and it is no failure of its own.

One process that runs `cpu=True` tasks, one at a time, and the link to it (`child` is its own end of both).

The worker's end of a run in another process: what is ordered there, and what it reports to the server.

Ends a session as a whole: the system can kill a group of processes at once, and a session may be of many groups.

A shell with job control, and `subprocess.Popen(process_group=0)`, put what they start into groups of their own.
"""

import asyncio
import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from typing import BinaryIO, Final, assert_never

import msgspec

from echomq._utils.log_throttle import LogThrottle
from echomq.errors import EXPIRED, EchoMQError, TaskProcessExitedError
from echomq.protocol.records import Gone, Logged, Stale, Updated
from echomq.tasks import Backoff, TaskKind, TaskRegistry, TaskRequest
from echomq.tasks.retry import ControlFlow
from echomq.worker.execution.ipc import (
    LENGTH_BYTES,
    FromProcess,
    RunRequest,
    RunResult,
    RunStarted,
    UpdateReply,
    UpdateRequest,
    encode_frame,
    length_of,
    read_from_process,
)
from echomq.worker.execution.process_main import PROCESS_MARKER, find_task
from echomq.worker.job import ActiveJob, Attempt, QueueResources
from echomq.worker.log import LOG
from echomq.worker.outcome import Answered, Buried, Failed, Outcome, Postponed

__all__ = [
    "ProcessPool",
    "RemoteControlFlow",
    "RemoteTaskError",
    "TaskProcess",
    "_NotStartedError",
    "check_cpu_tasks",
    "kill_session",
    "order_of",
    "report",
    "value_elsewhere",
]


_LOOKS_MAX: Final = 20


def kill_session(leader: int) -> None:
    """Kill all that runs in a session, whose leader is not waited for yet: until then no other has its number.

    Where no directory `/proc` says which processes there are, it is the leader's group alone.
    """
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(leader, signal.SIGKILL)
    killed = {leader}
    for _ in range(_LOOKS_MAX):  # one that is about to die may have started another
        others = {pid for pid in _pids() if pid not in killed and _session_of(pid) == leader}
        if not others:
            return
        for pid in others:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.kill(pid, signal.SIGKILL)
        killed |= others


def _pids() -> Iterator[int]:
    with contextlib.suppress(OSError):
        yield from (int(name) for name in os.listdir("/proc") if name.isdecimal())  # noqa: PTH208 - a tenth of the time


def _session_of(pid: int) -> int | None:
    try:
        return os.getsid(pid)
    except OSError:  # it has ended
        return None


_START: Final = (
    "import json, sys; told = json.loads(sys.argv[2]); sys.path[:] = told['path']; sys.argv[:] = told['argv'];"
    " from echomq.worker.execution.process_main import main; main(told['fd'], told['life'], told['program'],"
    " told['package'])"
)
_EXIT_TIMEOUT_S: Final = 2.0

# So often is it looked whether a process that is about to end has ended. No thread waits for it: a program may have
# filled the pool of its event loop, and a machine may start no more threads.
_MOMENT_S: Final = 0.005

# So often is it looked whether a process that runs a task has ended, which its link tells only if no fork holds it.
_LIVENESS_INTERVAL_S: Final = 0.5

# So long a process may take to start and to import the module of a task. It is no time of the task's.
_STARTUP_TIMEOUT_S: Final = 60.0


class _NotStartedError(TaskProcessExitedError):
    """The process was lost before it had begun with what it was ordered."""


class TaskProcess:
    """One process and the link to it."""

    def __init__(
        self,
        popen: subprocess.Popen[bytes],
        life: BinaryIO,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> None:
        self._popen = popen
        self._life = life
        self._reader = reader
        self._writer = writer
        self._number = 0
        self.rss_bytes = 0
        """The memory that it used after its last run."""
        self.has_streams = True
        """Whether its standard streams were open after its last run."""

    @classmethod
    async def start(cls) -> "TaskProcess":
        """Start one, which has imported nothing of the program yet. Raises OSError."""
        ours, theirs = socket.socketpair()
        with theirs:
            try:
                popen, life = _popen(theirs)
            except BaseException:
                ours.close()
                raise
        ours.setblocking(False)  # noqa: FBT003 - no other way
        try:
            return cls(popen, life, *await asyncio.open_connection(sock=ours))
        except BaseException:  # cancelled meanwhile: nobody else knows of it
            ours.close()
            life.close()
            popen.kill()
            popen.wait(_EXIT_TIMEOUT_S)
            raise

    @property
    def pid(self) -> int:
        """Its number, and that of its session."""
        return self._popen.pid

    @property
    def is_alive(self) -> bool:
        """Whether it itself has not ended; what it has started may live on."""
        return not _has_ended(self._popen)

    async def run(
        self, order: RunRequest, on_begin: Callable[[], None], tell: Callable[[UpdateRequest], Awaitable[UpdateReply]]
    ) -> Outcome:
        """Run one attempt, as `ProcessPool.run` says. After whatever it raises, the process is of no use any more."""
        has_begun = False
        self._number += 1
        looking = asyncio.ensure_future(self._leave_when_ended())
        try:
            await self._send(msgspec.structs.replace(order, number=self._number))
            async with asyncio.timeout(_STARTUP_TIMEOUT_S):
                message = await self._receive()
            while not isinstance(message, RunResult):
                if isinstance(message, RunStarted):
                    has_begun = True
                    on_begin()
                else:
                    await self._send(await tell(message))
                message = await self._receive()
            outcome = message.outcome
            self.rss_bytes, self.has_streams = message.rss_bytes, message.has_streams
        except TimeoutError as error:
            raise TaskProcessExitedError(
                f"it had not imported the task's module after {_STARTUP_TIMEOUT_S:g} s"
            ) from error
        except (OSError, EOFError) as error:
            why = await self._ending()
            raise (TaskProcessExitedError(why) if has_begun else _NotStartedError(why)) from error
        except (ValueError, TypeError, KeyError) as error:
            why = "it wrote to the worker's link, which is not a task's to use"
            raise (TaskProcessExitedError(why) if has_begun else _NotStartedError(why)) from error
        finally:
            looking.cancel()
        return outcome

    def kill(self) -> None:
        """End it and all that it has started. To be called before it is reaped: until then its session has its name."""
        if self._popen.returncode is None:
            kill_session(self.pid)

    def close(self) -> None:
        """End it, and close the link."""
        self.kill()
        self._life.close()
        with contextlib.suppress(RuntimeError):  # the loop was torn down, and its sockets with it
            self._writer.close()

    def reap(self, within_s: float) -> None:
        """Wait until it has ended. Raises `subprocess.TimeoutExpired`."""
        self._popen.wait(within_s)

    async def reaped(self) -> None:
        """Wait until it has ended, however long the system takes for that."""
        while self._popen.poll() is None:  # noqa: ASYNC110 - not every system tells it without being asked
            await asyncio.sleep(_MOMENT_S)

    async def _send(self, message: RunRequest | UpdateReply) -> None:
        self._writer.write(encode_frame(message))
        await self._writer.drain()

    async def _receive(self) -> FromProcess:
        length = length_of(await self._reader.readexactly(LENGTH_BYTES))
        message: FromProcess = read_from_process(await self._reader.readexactly(length))
        if message.number != self._number:
            raise ValueError(f"it speaks of order {message.number}, and {self._number} is the last")
        return message

    async def _leave_when_ended(self) -> None:
        """See that the link ends when the process has ended: a fork of it may hold the other end as well."""
        while self.is_alive:  # noqa: ASYNC110 - not every system tells it without being asked
            await asyncio.sleep(_LIVENESS_INTERVAL_S)
        self.kill()  # then the link ends by itself, and what was said before is heard
        await asyncio.sleep(_LIVENESS_INTERVAL_S)
        self._writer.transport.abort()  # a fork of it has left its session

    async def _ending(self) -> str:
        """Return how it has ended, in words, and end what it has started."""
        until = time.monotonic() + _EXIT_TIMEOUT_S
        while self.is_alive:
            if time.monotonic() > until:
                return "it closed the worker's link, which is not a task's to use"
            await asyncio.sleep(_MOMENT_S)
        self.kill()
        code = self._popen.wait()
        if code >= 0:
            return f"it ended with exit code {code}"
        name = signal.Signals(-code).name if -code in set(signal.Signals) else f"signal {-code}"
        hint = ", as the kernel does when memory is short" if code == -signal.SIGKILL else ""
        return f"it was killed by {name}{hint}"


def _has_ended(popen: "subprocess.Popen[bytes]") -> bool:
    """Say whether a process has ended, and leave it to be reaped where the system can tell without."""
    if popen.returncode is not None or not hasattr(os, "waitid"):
        return popen.poll() is not None
    try:
        return os.waitid(os.P_PID, popen.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
    except ChildProcessError:  # somebody else has reaped it
        return popen.poll() is not None


def _popen(theirs: socket.socket) -> tuple[subprocess.Popen[bytes], BinaryIO]:
    """Start a process, and return it with the end of a pipe that is open for as long as it may live."""
    life, ours = os.pipe()
    try:
        popen = _popen_with(theirs, life)
    except BaseException:
        os.close(ours)
        raise
    finally:
        os.close(life)
    return popen, os.fdopen(ours, "wb", buffering=0)


def _popen_with(theirs: socket.socket, life: int) -> subprocess.Popen[bytes]:
    program = sys.modules["__main__"]
    told = {
        "fd": theirs.fileno(),
        "life": life,
        "path": list(map(str, sys.path)),
        "argv": sys.argv,
        "program": getattr(program, "__file__", None),
        "package": getattr(program, "__package__", None),
    }
    warnings = [f"-W{each}" for each in sys.warnoptions]
    return subprocess.Popen(  # noqa: S603 - our own interpreter and line
        [sys.executable, *warnings, "-c", _START, PROCESS_MARKER, json.dumps(told)],
        pass_fds=[theirs.fileno(), life],
        stdin=subprocess.DEVNULL,
        start_new_session=True,
    )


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


def check_cpu_tasks(registry: TaskRegistry) -> None:
    """Raise `InvalidTaskError` for a task with `cpu=True` that another process would not find in its module."""
    for task in registry:
        definition = task.definition
        if (
            definition.kind is TaskKind.PROCESS
            and (module := sys.modules.get(definition.function.__module__)) is not None
        ):
            find_task(module, definition.function.__qualname__, definition.name)


class RemoteTaskError(EchoMQError):
    """A task failed in its process, where its error has stayed. `outcome` says how, the message is its text."""

    def __init__(self, outcome: Failed | Buried) -> None:
        super().__init__(outcome.error)
        self.outcome = outcome


class RemoteControlFlow(ControlFlow):
    """What becomes of a task in a process was decided, as `outcome` says. Like each decision it is no `Exception`."""

    def __init__(self, outcome: Outcome) -> None:
        super().__init__(outcome.error if isinstance(outcome, Failed | Buried) else "the job is to run later")
        self.outcome = outcome


def value_elsewhere(request: TaskRequest, outcome: Outcome) -> object:
    """Return the value that a task has returned in its process. Raises `RemoteTaskError` and `RemoteControlFlow`."""
    if isinstance(outcome, Answered):
        return None if outcome.result is None else request.definition.schema.results.decode(outcome.result)
    if isinstance(outcome, Failed | Buried) and not outcome.is_decided:
        raise RemoteTaskError(outcome)
    raise RemoteControlFlow(outcome)


def order_of(attempt: Attempt, desk: QueueResources, *, backoff: Backoff) -> RunRequest:
    """Return what a process has to know to run an attempt."""
    hold, definition = attempt.hold, attempt.definition
    function = definition.function
    return RunRequest(
        module=function.__module__,
        qualname=function.__qualname__,
        task=definition.name,
        queue=desk.jobs.queue,
        job=str(hold.job_id),
        lane=hold.lane,
        token=hold.token,
        spent=attempt.spent,
        payload=hold.payload or b"",
        checkpoint=attempt.checkpoint,
        backoff=backoff,
    )


async def report(desk: QueueResources, hold: ActiveJob, say: UpdateRequest) -> UpdateReply:
    """Tell the server what a process says about its job. Raises nothing of the server's or the link's."""
    try:
        answer = await _reported(desk, hold, say)
    except EchoMQError as error:
        return UpdateReply(error=str(error))
    hold.check_verdict(answer)
    return UpdateReply(lost=hold.lost_reason or hold.abort_reason)


async def _reported(desk: QueueResources, hold: ActiveJob, say: UpdateRequest) -> Updated | Logged | Gone | Stale:
    match say.what:
        case "progress":
            return await desk.jobs.update_progress(hold.job_id, say.value, token=hold.token)
        case "log":
            return await desk.jobs.add_log(hold.job_id, say.value, token=hold.token)
        case "checkpoint":
            return await desk.jobs.save_checkpoint(hold.job_id, hold.token, say.value)
        case _:
            assert_never(say.what)
