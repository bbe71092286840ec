"""Gets the supervisor a new worker process: a fresh interpreter or, with `--preload`, a fork.

With `--preload`, the first process of a release is still a fresh interpreter. It imports the application and leaves a
fork server behind, from which all later processes of that release come.
"""

import contextlib
import socket
from pathlib import Path
from typing import NamedTuple

from echomq._utils.clock import SYSTEM_CLOCK
from echomq.processes.fork_server import ForkClient, ForkedChild
from echomq.processes.subprocesses import ChildInterpreter, Launch
from echomq.supervisor.launcher import Launcher


class NewProcess(NamedTuple):
    """A worker process that waits for its files.

    Attributes:
        child: The process and its channels.
        fork_sockets: `ProcessFiles.fork_client` and `ProcessFiles.fork_server`, as far as the process needs them.
        unchanged_since: See `Assignment`.
    """

    child: ChildInterpreter | ForkedChild
    fork_sockets: tuple[socket.socket, ...] = ()
    unchanged_since: float | None = None

    def send_files(self, *fds: int) -> None:
        """Have the process load the application, given the first `ProcessFiles` in order. Raises `OSError`."""
        socket.send_fds(self.child.socket, [b"\0"], [*fds, *(sock.fileno() for sock in self.fork_sockets)])
        self._close_fork_sockets()

    def discard(self) -> None:
        """End the process instead."""
        self._close_fork_sockets()
        with self.child.socket, self.child.liveness_pipe:
            self.child.popen.kill()

    def _close_fork_sockets(self) -> None:
        for sock in self.fork_sockets:
            sock.close()


class _CodeLocation(NamedTuple):
    """Where code is loaded from. The inode tells a directory from another that has since taken its place."""

    launch: Launch
    inode: int | None


class ProcessStarter:
    """Remembers where the latest process has loaded its code from, and the fork server that has that code."""

    def __init__(self, launcher: Launcher, *, preload: bool) -> None:
        self._launcher = launcher
        self._preload = preload
        self._location: _CodeLocation | None = None
        self._loaded_at = 0.0
        self._forks: ForkClient | None = None

    async def start(self, *, is_added: bool) -> NewProcess:
        """Start a process in the current release, or in that of its siblings if it `is_added`. Raises `OSError`.

        A fork has to wait until the first process has imported the application, or has exited.
        """
        while True:
            if self._location is None or not is_added:
                is_added = False  # After a reset, there is no release to match.
                if (location := self._locate()) != self._location:
                    self.reset()
                self._location = location
            if (forks := self._forks) is None:
                return self._start_interpreter(self._location.launch, is_added=is_added)
            forked = await forks.fork_worker()
            if self._forks is not forks:  # The server has been replaced during the wait.
                if forked is not None:
                    NewProcess(forked).discard()
            elif forked is None:
                self._forget_fork_server()
            else:
                return NewProcess(forked, (forks.socket.dup(),))

    def reset(self) -> None:
        """Have the next process import the current release. The fork server exits after its last process."""
        self._location = None
        self._forget_fork_server()

    def _start_interpreter(self, launch: Launch, *, is_added: bool) -> NewProcess:
        if not is_added:
            self._loaded_at = SYSTEM_CLOCK.time()
        unchanged_since = self._loaded_at if is_added else None
        if not self._preload:
            return NewProcess(self._launcher.start(launch), (), unchanged_since)
        with contextlib.ExitStack() as on_failure:
            client, server = map(on_failure.enter_context, socket.socketpair())
            sockets = on_failure.enter_context(client.dup()), server
            process = NewProcess(self._launcher.start(launch), sockets, unchanged_since)
            on_failure.pop_all()
        self._forks = ForkClient(client)
        return process

    def _forget_fork_server(self) -> None:
        if self._forks is not None:
            self._forks.close()
            self._forks = None

    def _locate(self) -> _CodeLocation:
        launch, inode = self._launcher.release.locate(), None
        with contextlib.suppress(OSError):  # Starting the process reports it.
            inode = Path(launch.cwd or ".").stat().st_ino
        return _CodeLocation(launch, inode)
