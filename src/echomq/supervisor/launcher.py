"""Starts the Python interpreters that become worker processes.

To save startup time, `echomq worker` starts the first interpreter early, so that its imports run in parallel with those
of the command and the supervisor. This module must therefore import little. The steps are:

1. The command calls `start_early` before it parses the command line.
2. The command replaces itself (`exec`) with a fresh interpreter, which runs `main` below and becomes the supervisor.
3. `main` adopts the waiting interpreter, and the first call of `Launcher.start` returns it.

A new interpreter does not load the application until the supervisor has sent it its `ProcessFiles`. Starting one early
therefore has no other effect.
"""

import contextlib
import gc
import os
import pkgutil
import socket
from typing import Final, NamedTuple

from echomq.features.task_processes.subprocesses import ChildInterpreter, Launch
from echomq.supervisor.release import ReleaseLocator

_ENTRY_POINT: Final = "echomq.supervisor.worker_process.main:main"


class ProcessFiles(NamedTuple):
    """The file descriptors that a worker process gets from the supervisor.

    Attributes:
        table: The shared memory in which the process shows its jobs to the supervisor (`JobTable`).
        siblings: The shared memory in which the worker processes see each other's load (`SiblingTable`).
        lock: The file that the processes lock to let a job run alone after a crash (`SupervisedCommand`).
        crash: The file to which the process writes its stack at a fatal signal (`dump_stack_on_crash`).
        assignment: The settings of the process (`Assignment`), as JSON.
        fork_client: With `--preload`, the socket on which to ask for task processes.
        fork_server: Its other end, for the one process that imports the application and starts the fork server.
    """

    table: int
    siblings: int
    lock: int
    crash: int
    assignment: int
    fork_client: int | None = None
    fork_server: int | None = None


def receive_files(socket_fd: int) -> ProcessFiles | None:
    """In a worker process, wait for its files. Return None if the supervisor no longer needs the process."""
    with socket.socket(fileno=os.dup(socket_fd)) as channel:
        # With `--preload`, the application is already imported, and may have set a default socket timeout.
        channel.settimeout(None)
        _, fds, *_ = socket.recv_fds(channel, 1, len(ProcessFiles._fields))
    for fd in (socket_fd, *fds):
        os.set_inheritable(fd, False)  # noqa: FBT003 - positional-only
    return ProcessFiles(*fds) if fds else None


class Launcher:
    """Starts worker processes in the current release, which is the version of the application that is deployed now.

    Attributes:
        release: Finds the current release.
    """

    def __init__(self, *, reload: bool) -> None:
        # Bytecode caches use one-second timestamps, so they could hide a quick edit.
        self._environ = {**os.environ, "PYTHONDONTWRITEBYTECODE": "1"} if reload else dict(os.environ)
        self.release = ReleaseLocator(self._environ)
        self._waiting: ChildInterpreter | None = None

    def keep_after_exec(self) -> list[int] | None:
        """Keep the waiting interpreter usable across `exec`, and return the argument for `adopt`."""
        return None if self._waiting is None else self._waiting.keep_after_exec()

    def adopt(self, inherited: list[int]) -> None:
        """Take over the interpreter that the command started before it became the supervisor."""
        self._waiting = ChildInterpreter.adopt(*inherited)

    def set_variable(self, name: str, value: str) -> None:
        """Add to the environment of the worker processes. Call this before the first `start`."""
        self._environ[name] = value
        self.close()  # The waiting interpreter lacks the variable.
        self.start_early()

    def start_early(self) -> None:
        """Start the interpreter for the first `start`. If this fails, `start` tries again and reports the error."""
        with contextlib.suppress(OSError):
            self._waiting = self.start(self.release.locate())

    def start(self, launch: Launch) -> ChildInterpreter:
        """Return a process that waits for its files. Raises `OSError` if it cannot be started."""
        waiting, self._waiting = self._waiting, None
        return waiting or ChildInterpreter(_ENTRY_POINT, "echomq-worker", {}, launch=launch)

    def close(self) -> None:
        """End the interpreter that was started early, if it was never used."""
        if (waiting := self._waiting) is not None:
            self._waiting = None
            with waiting.popen, waiting.socket, waiting.liveness_pipe:
                waiting.popen.kill()


def main(supervisor: str, config_json: str, *, reload: bool, inherited: list[int] | None) -> int:
    """Adopt or start the first interpreter, and pass the `Launcher` to the supervisor's `module:function`."""
    _reserve_standard_fds()
    with contextlib.closing(Launcher(reload=reload)) as launcher:
        if inherited is None:
            launcher.start_early()
        else:
            launcher.adopt(inherited)
        # Garbage collections that scan the imported modules would only delay the start and the exit.
        gc.disable()
        supervise = pkgutil.resolve_name(supervisor)
        gc.freeze()
        gc.enable()
        return int(supervise(launcher, config_json))


def _reserve_standard_fds() -> None:
    """Open the null device in place of closed standard streams, so that no socket receives their output."""
    for fd in range(3):
        try:
            os.fstat(fd)
        except OSError:  # `open` uses the lowest free descriptor.
            os.set_inheritable(os.open(os.devnull, os.O_RDWR), True)  # noqa: FBT003 - positional-only
