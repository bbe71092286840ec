"""Gets the supervisor a new worker process: a fresh interpreter or, with `--preload`, a fork.

A *release* is one deployed version of the application. A replacement process loads the release that is current when it
starts.

With `--preload`, the first process of a release is still a fresh interpreter. It imports the application and leaves a
*fork server* behind, which is an idle copy of itself. All later processes of that release are forks of that server.
"""

import contextlib
import socket
from pathlib import Path
from typing import NamedTuple

from echomq.features.task_processes.fork_server import ForkClient, ForkedChild
from echomq.features.task_processes.subprocesses import ChildInterpreter, Launch
from echomq.supervisor.launcher import Launcher
from echomq.supervisor.log_config import LOG


class NewProcess(NamedTuple):
    """A worker process that has started, and waits for its file descriptors before it loads the application.

    Attributes:
        child: The process and its channels.
        fork_sockets: Empty without `--preload`. Otherwise, the socket on which the process asks the fork server for
            forks. The process that will leave the fork server behind also gets the server's end, as a second socket.
    """

    child: ChildInterpreter | ForkedChild
    fork_sockets: tuple[socket.socket, ...] = ()

    def send_files(self, *fds: int) -> None:
        """Send the process its file descriptors, after which it loads the application. Raises `OSError`.

        `fds` are the fields of `ProcessFiles` in order, without the fork sockets, which this method appends.
        """
        socket.send_fds(self.child.socket, [b"\0"], [*fds, *(sock.fileno() for sock in self.fork_sockets)])

    def discard(self) -> None:
        """Kill a process that is no longer needed, and close its channels."""
        self.close_fork_sockets()
        with self.child.socket, self.child.liveness_pipe:
            self.child.popen.kill()

    def close_fork_sockets(self) -> None:
        """Close the supervisor's copies of the fork sockets.

        Call this only once the process has received them. macOS may shut down a socket that only exists in transit.
        """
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
        self._forks: ForkClient | None = None
        self._is_importing = False  # Whether the process that will leave the fork server behind is still starting.

    @property
    def will_fork(self) -> bool:
        """Whether the next process is a fork, which shares the memory of the import."""
        return self._forks is not None

    async def start(self) -> NewProcess:
        """Start a process in the current release. Raises `OSError`.

        A fork has to wait until the first process has imported the application, or has exited.
        """
        while True:
            if (location := self._locate()) != self._location:
                self.reset()
                self._location = location
            if (forks := self._forks) is None:
                return self._start_interpreter(location.launch)
            if (forked := await self._fork(forks)) is not None:
                return NewProcess(forked, (forks.socket.dup(),))

    def record_ready(self) -> None:
        """Note that the import is over, so that a slow fork server counts as hung."""
        self._is_importing = False

    def reset(self) -> None:
        """Have the next process import the current release. The fork server exits after its last process."""
        if self._forks is not None:
            self._forks.close()
            self._forks = None

    async def _fork(self, forks: ForkClient) -> ForkedChild | None:
        """Return a fork, or None to try again. A server that has died or hangs is forgotten."""
        was_importing, forked = self._is_importing, None
        try:
            forked = await forks.fork_worker()
        except TimeoutError:
            # The server cannot reply before the import ends, and loading a model can take any time.
            if was_importing:
                return None
            LOG.error("The fork server does not respond; importing the application again")
        if self._forks is not forks:  # The server has been replaced during the wait.
            if forked is not None:
                NewProcess(forked).discard()
            return None
        if forked is None:
            self.reset()
        return forked

    def _start_interpreter(self, launch: Launch) -> NewProcess:
        if not self._preload:
            return NewProcess(self._launcher.start(launch))
        with contextlib.ExitStack() as on_failure:
            client, server = map(on_failure.enter_context, socket.socketpair())
            sockets = on_failure.enter_context(client.dup()), server
            process = NewProcess(self._launcher.start(launch), sockets)
            on_failure.pop_all()
        self._forks, self._is_importing = ForkClient(client), True
        return process

    def _locate(self) -> _CodeLocation:
        launch, inode = self._launcher.release.locate(), None
        with contextlib.suppress(OSError):  # Starting the process reports it.
            inode = Path(launch.cwd or ".").stat().st_ino
        return _CodeLocation(launch, inode)
