"""Starts the interpreters of worker processes, the first one before the command line is parsed.

Its imports then run beside those of the command and the supervisor, so this module must import little. A worker process
does not load the application until the supervisor has sent it its files, so starting one early has no other effect.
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
        table: Holds the `JobTable`.
        siblings: Holds the `SiblingTable`.
        lock: The file for `SupervisedCommand`.
        crash: The file for `dump_stack_on_crash`.
        assignment: Holds the `Assignment`, as JSON.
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
        channel.settimeout(None)  # In a fork, the application may have set a default.
        _, fds, *_ = socket.recv_fds(channel, 1, len(ProcessFiles._fields))
    for fd in (socket_fd, *fds):
        os.set_inheritable(fd, False)  # noqa: FBT003 - positional-only
    return ProcessFiles(*fds) if fds else None


class Launcher:
    """Starts worker processes in the current release.

    Attributes:
        release: Finds the current release.
    """

    def __init__(self, *, reload: bool) -> None:
        # Bytecode caches use one-second timestamps, so they could hide a quick edit.
        self.release = ReleaseLocator({**os.environ, "PYTHONDONTWRITEBYTECODE": "1"} if reload else dict(os.environ))
        self._waiting: ChildInterpreter | None = None

    def keep_after_exec(self) -> list[int] | None:
        """Return the arguments with which the next program of this process can `adopt` the waiting interpreter."""
        return None if self._waiting is None else self._waiting.keep_after_exec()

    def adopt(self, inherited: list[int]) -> None:
        """Take over the interpreter that the command started before it became the supervisor."""
        self._waiting = ChildInterpreter.adopt(*inherited)

    def start_early(self) -> None:
        """Start the interpreter for the first `start`, which tries again and reports the error if this fails."""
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
        gc.disable()  # Collecting the imported modules would only delay the start and the exit.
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
