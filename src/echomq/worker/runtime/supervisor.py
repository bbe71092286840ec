"""Several processes for one worker: started, told what this one is told, replaced when they die.

The supervisor imports no application, has no thread and no link to the server: it only starts programs, and a signal,
the end of one, or a link is all that it waits for. As the first process of a container it also reaps what others have
left behind.

One process of a supervisor: how it is started, what it has said, and how it ended.
"""

import asyncio
import contextlib
import logging
import math
import os
import signal
import socket
import subprocess
import sys
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import msgspec

from echomq._utils.backoff import backoff_delay_ms
from echomq._utils.clock import SYSTEM_RANDOM
from echomq.worker.runtime.config import RuntimeConfig
from echomq.worker.runtime.control import LINE_BYTES_MAX, VARIABLE, Files, Parting, WorkerReady, read_message
from echomq.worker.runtime.exit import ExitReport, WorkerExitCode
from echomq.worker.runtime.health import HealthReport, serve_health
from echomq.worker.runtime.log_config import LOG
from echomq.worker.runtime.reload import CodeFiles

__all__ = ["ChildProcess", "Supervisor", "supervise", "this_command"]


_ASKED_MAX: Final = 16


def this_command() -> list[str]:
    """Return the command line of this process, for one more of its kind."""
    return [sys.executable, *sys.orig_argv[1:]]


class ChildProcess:
    """A process that was started as this one was. Made in an event loop; then `open` it. Raises OSError.

    It is a program of its own, made by exec: nothing of this process lives on in it. It has a process group of its
    own, so Ctrl-C reaches only the supervisor, which tells it.
    """

    def __init__(
        self,
        number: int,
        command: Sequence[str],
        on_files: Callable[[Sequence[str]], None],
        environ: Mapping[str, str] = os.environ,
    ) -> None:
        self.number = number
        self.ready_at: float | None = None
        self.farewell: ExitReport | None = None
        self.ended = asyncio.Event()
        self.told = asyncio.Event()
        self.hurried = asyncio.Event()
        self.code = 0
        """How it ended, once it has."""
        self._on_files = on_files
        self._asked: deque[asyncio.Future[HealthReport]] = deque()
        self._writer: asyncio.StreamWriter | None = None
        self._hearing: asyncio.Task[None] | None = None
        self._end, theirs = socket.socketpair()
        with theirs:
            try:
                self._popen = subprocess.Popen(  # noqa: S603 - the command line of this process
                    command,
                    stdin=subprocess.DEVNULL,
                    env={**environ, VARIABLE: str(theirs.fileno())},
                    pass_fds=[theirs.fileno()],
                    process_group=0,
                )
            except BaseException:
                self._end.close()
                raise

    async def open(self) -> None:
        """Begin to hear what it says."""
        reader, self._writer = await asyncio.open_connection(sock=self._end, limit=LINE_BYTES_MAX)
        self._hearing = asyncio.ensure_future(self._hear(reader))

    def __repr__(self) -> str:
        return f"process {self.number} (pid {self.pid})"

    @property
    def pid(self) -> int:
        """Its number on this machine."""
        return self._popen.pid

    @property
    def is_ready(self) -> bool:
        """Whether it serves, or did."""
        return self.ready_at is not None

    def stop(self, number: signal.Signals) -> None:
        """Tell it to stop, by this signal; again, to stop at once."""
        (self.hurried if self.told.is_set() else self.told).set()
        self.signal(number)

    def signal(self, number: signal.Signals) -> None:
        """Send it a signal, unless it has ended."""
        if not self.ended.is_set():
            self._popen.send_signal(number)

    def look(self) -> None:
        """See whether it has ended, and reap it."""
        if not self.ended.is_set() and (code := self._popen.poll()) is not None:
            self.code = code
            self.ended.set()

    async def heard_out(self) -> None:
        """Wait until it has ended and all it said is heard, and let the link go."""
        await self.ended.wait()
        assert self._hearing is not None
        assert self._writer is not None
        # A program that it has started, and left behind, may hold the link open.
        await asyncio.wait({self._hearing}, timeout=1)
        self._hearing.cancel()
        self._writer.close()

    async def pulse(self, within_s: float) -> HealthReport | None:
        """Ask how it is; None when it does not answer in time."""
        if self._writer is None or self.ended.is_set() or len(self._asked) >= _ASKED_MAX:
            return None
        answer: asyncio.Future[HealthReport] = asyncio.get_running_loop().create_future()
        self._asked.append(answer)
        self._writer.write(b"\n")
        await asyncio.wait({answer}, timeout=within_s)
        return answer.result() if answer.done() and not answer.cancelled() else None

    async def _hear(self, reader: asyncio.StreamReader) -> None:
        with contextlib.suppress(OSError, ValueError):  # ValueError: longer than any message is
            while line := await reader.readline():
                try:
                    self._take(line)
                except msgspec.MsgspecError as error:
                    LOG.warning("%r: what it said is none of its messages: %s", self, error)
        while self._asked:
            self._asked.popleft().cancel()

    def _take(self, line: bytes) -> None:
        match read_message(line):
            case WorkerReady():
                self.ready_at = asyncio.get_running_loop().time()
            case Files(paths):
                self._on_files(paths)
            case Parting(farewell):
                self.farewell = farewell
            case HealthReport() as pulse:
                if self._asked and not (answer := self._asked.popleft()).done():
                    answer.set_result(pulse)


_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
_FIRST_MS: Final = 1_000
_LAST_MS: Final = 30_000
_WELL_S: Final = 60.0
"""A process that has served for so long was well: the next failure is its first again."""
_LOOK_EVERY_S: Final = 0.4
_UNREST_MAX: Final = 25
_ANSWER_S: Final = 2.0
_REAPED_MAX: Final = 1_000


def supervise(plan: RuntimeConfig, tell: Callable[[ExitReport], None]) -> WorkerExitCode:
    """Run the processes of a plan until a signal comes, tell their reports, and return how this process is to end."""
    return asyncio.run(Supervisor(plan, tell).run())


class Supervisor:
    """Keeps processes. Used once, in the main thread."""

    def __init__(
        self, plan: RuntimeConfig, tell: Callable[[ExitReport], None], command: Sequence[str] | None = None
    ) -> None:
        self._plan = plan
        self._tell = tell
        self._command = this_command() if command is None else command
        self._children: dict[int, ChildProcess] = {}
        self._stopping = asyncio.Event()
        self._stops = 0
        self._end = WorkerExitCode.OK
        self._files = CodeFiles()
        self._changes = 0
        self._changed = asyncio.Event()
        # Python takes what it compiled for what is written if both are of one second.
        self._environ = {**os.environ, "PYTHONDONTWRITEBYTECODE": "1"} if plan.reload else os.environ
        self._total = ExitReport(why="", jobs={}, counts={})

    async def run(self) -> WorkerExitCode:
        """Keep the processes until told to stop and all have ended."""
        loop = asyncio.get_running_loop()
        for number in _SIGNALS:
            loop.add_signal_handler(number, self._told)
        loop.add_signal_handler(signal.SIGCHLD, self._reap)
        watching = asyncio.ensure_future(self._watch()) if self._plan.reload else None
        try:
            async with self._health_told():
                await asyncio.gather(*(self._keep(number) for number in range(1, self._plan.processes + 1)))
        finally:
            if watching is not None:
                watching.cancel()
            for number in _SIGNALS:
                loop.remove_signal_handler(number)
                signal.signal(number, signal.SIG_IGN)  # all is done: what comes late changes nothing
        why = "told to" if self._stops else "nothing is left to do"
        self._tell(msgspec.structs.replace(self._total, why=why))
        return self._end if self._end or self._total.is_complete else WorkerExitCode.FAILED

    # --- one process after the other ---------------------------------------------------------------------------------

    async def _keep(self, number: int) -> None:
        failures = 0
        while not self._stopping.is_set():
            changes = self._changes
            try:
                child = ChildProcess(number, self._command, self._noted, self._environ)
            except OSError as error:
                failures += 1
                await self._until_next(f"process {number} cannot be started ({error})", failures, changes)
                continue
            self._children[number] = child  # in the same turn of the loop, so that nobody reaps it as a stranger's
            await child.open()
            LOG.info("%r was started", child)
            await self._served(child)
            del self._children[number]
            self._count(child)
            if self._stopping.is_set() or child.told.is_set():
                continue
            if not self._may_go_on(child):
                return
            failures = 0 if _was_well(child) else failures + 1
            await self._until_next(f"{child!r} {_ending(child.code)}", failures, changes)

    async def _until_next(self, why: str, failures: int, changes: int) -> None:
        """Wait until another process may take the place of this one; not at all when the code has changed since."""
        wait_s = (
            backoff_delay_ms(failures - 1, SYSTEM_RANDOM, initial_ms=_FIRST_MS, max_ms=_LAST_MS) / 1000
            if failures
            else 0.0
        )
        if self._plan.reload and failures:
            LOG.error("%s: another one takes its place when the code changes", why)
            wait_s = math.inf
        else:
            level = logging.ERROR if failures else logging.INFO
            LOG.log(level, "%s: another one takes its place in %.1f s", why, wait_s)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(None if wait_s == math.inf else wait_s):
                while self._changes == changes and not self._stopping.is_set():
                    await self._changed.wait()

    async def _served(self, child: ChildProcess) -> None:
        """Wait until a process has ended; kill it when it was told to and does not."""
        events = (child.told, child.hurried, child.ended)
        told, hurried, ended = (asyncio.ensure_future(event.wait()) for event in events)
        either = asyncio.FIRST_COMPLETED
        try:
            child.look()  # it may have ended before anybody waited for its signal
            await asyncio.wait({told, ended}, return_when=either)
            await asyncio.wait({hurried, ended}, timeout=self._plan.kill_timeout, return_when=either)
            if hurried.done():
                await asyncio.wait({ended}, timeout=self._plan.immediate_kill_timeout)
            if not ended.done():
                LOG.error("%r does not end and is killed", child)
                child.signal(signal.SIGKILL)
        finally:
            for each in (told, hurried, ended):
                each.cancel()
        await child.heard_out()

    def _count(self, child: ChildProcess) -> None:
        farewell = child.farewell
        if farewell is None:
            if child.is_ready and self._stopping.is_set():
                self._total += ExitReport(why="", jobs={}, counts={}, killed=[child.pid])
        elif self._stopping.is_set() or self._has_done_its_burst(child):
            self._total += farewell
            if child.code == WorkerExitCode.FAILED:  # it ended by force: something in it did not end
                self._end = WorkerExitCode.FAILED
        else:  # told now, and not kept: over the years there may be many
            self._tell(farewell)
            self._total += ExitReport(why="", jobs={}, counts=farewell.counts)

    def _may_go_on(self, child: ChildProcess) -> bool:
        """Say whether another process may do better than this one."""
        if child.code == WorkerExitCode.USAGE and not child.is_ready and not self._plan.reload:
            self._end = WorkerExitCode.USAGE
            self._told()
            return False
        return not self._has_done_its_burst(child)

    def _has_done_its_burst(self, child: ChildProcess) -> bool:
        return self._plan.burst and child.code == WorkerExitCode.OK and not child.told.is_set()

    def _noted(self, paths: Sequence[str]) -> None:
        """Watch these files too."""
        known = len(self._files)
        self._files.add(paths)
        if len(self._files) > known:
            LOG.info("%d files of code are watched", len(self._files))

    async def _watch(self) -> None:
        """Have all processes start anew when the code has changed, once it is at rest."""
        while True:
            await asyncio.sleep(_LOOK_EVERY_S)
            if not (changed := self._files.changed()):
                continue
            for _ in range(_UNREST_MAX):
                await asyncio.sleep(_LOOK_EVERY_S / 2)
                if not self._files.changed():
                    break
            LOG.info("%s has changed: the processes start anew", changed[0])
            self._changes += 1
            self._changed.set()
            self._changed = asyncio.Event()
            for child in self._children.values():
                if not child.told.is_set():
                    child.stop(signal.SIGTERM)

    # --- health -----------------------------------------------------------------------------------------------------

    def _health_told(self) -> contextlib.AbstractAsyncContextManager[None]:
        port = self._plan.health_port
        return contextlib.nullcontext() if port is None else serve_health(self.pulses, self._plan.health_host, port)

    async def pulses(self) -> Sequence[HealthReport]:
        """Ask all processes how they are. One that serves and does not answer is dead."""
        children = list(self._children.values())
        answers = await asyncio.gather(*(child.pulse(_ANSWER_S) for child in children))
        pulses = [answer or _silent(child) for child, answer in zip(children, answers, strict=True)]
        return pulses or [HealthReport(pid=os.getpid(), why_unready="no process runs now")]

    # --- signals -----------------------------------------------------------------------------------------------------

    def _told(self) -> None:
        """Pass a signal on: the first lets them finish, the second is passed on as a second one.

        It is another one, since two equal signals are one to a process that has had no time for the first.
        """
        number = _SIGNALS[min(self._stops, len(_SIGNALS) - 1)]
        self._stops += 1
        self._stopping.set()
        self._changed.set()
        for child in self._children.values():
            child.stop(number)

    def _reap(self) -> None:
        """Note which processes have ended, and reap those that others have left to this one."""
        for child in self._children.values():
            child.look()
        if not hasattr(os, "waitid"):
            return
        own = {child.pid for child in self._children.values()}
        for _ in range(_REAPED_MAX):
            try:
                found = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
            except ChildProcessError:
                return
            if found is None or found.si_pid in own:
                return
            os.waitpid(found.si_pid, os.WNOHANG)
            LOG.debug("reaped pid %d, which somebody has left behind", found.si_pid)


def _silent(child: ChildProcess) -> HealthReport:
    if not child.is_ready or child.ended.is_set():
        return HealthReport(pid=child.pid, why_unready=f"{child!r} has not begun yet, or has ended")
    return HealthReport(pid=child.pid, why_dead=f"{child!r} does not answer: its event loop stands still")


def _was_well(child: ChildProcess) -> bool:
    if child.code in (WorkerExitCode.OK, WorkerExitCode.LIMIT_REACHED):
        return child.is_ready
    return child.ready_at is not None and asyncio.get_running_loop().time() - child.ready_at >= _WELL_S


def _ending(code: int) -> str:
    if code >= 0:
        return f"ended with exit code {code}"
    name = signal.Signals(-code).name if -code in set(signal.Signals) else f"signal {-code}"
    return f"was killed by {name}"
