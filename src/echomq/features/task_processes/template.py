"""The *template*: the fork server from which a worker process gets its task processes. Linux only.

A worker process forks a *bare* template before it does anything else, and then imports the application. If that import
is safe to fork (`fork_check.py`), the process replaces the bare template with one that has the application. Its forks
start within milliseconds, and share the memory of the import.

A fork of the bare template only shares the memory of the interpreter and of echomq. It imports the application by
itself, and has to be equivalent to a fresh interpreter that the worker process starts at the same moment. The fork
takes over that interpreter's environment, import path and working directory. If anything else differs, such as the
user, or if a template fails, the pool gets no fork and starts a fresh interpreter.
"""

import contextlib
import gc
import json
import os
import select
import signal
import socket
import sys
import time  # noqa: TID251 - only for `tzset`
import warnings
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, NoReturn

from echomq._utils.lazy import skip_deferred_imports
from echomq._utils.signals import block_signals
from echomq.engine.worker.job_table import create_anonymous_file
from echomq.engine.worker.telemetry.log import LOG
from echomq.features.task_processes import fork_server
from echomq.features.task_processes.child import process_main
from echomq.features.task_processes.fork_check import ForkCheck
from echomq.features.task_processes.fork_server import ForkClient, ForkedChild, ForkRequest, UnsafeForkError
from echomq.features.task_processes.ipc import PROCESS_MARKER
from echomq.features.task_processes.open_files import OpenFiles
from echomq.features.task_processes.subprocesses import SETUP_HOOK_VARIABLE, Launch

TEMPLATE_NAME: Final = "echomq-template"
"""The name of the template in `top` and `ps -e`. Its command line is that of the worker process."""

# The lines of /proc/self/status that a new interpreter inherits, and the variables that it only reads when it starts.
_INHERITED_STATUS: Final = (b"Umask", b"Uid", b"Gid", b"Groups", b"Cap", b"NoNewPrivs", b"Seccomp", b"Cpus_allowed:")
_STARTUP_VARIABLES: Final = ("PYTHON", "LD_", "MALLOC_", "GLIBC_", "OPENSSL_", "LANG", "LC_")


class Template(ForkClient):
    """A worker process's connection to its template.

    Args:
        sock: The client's end of the server's socket.
        pid: The template's process.
        inherited: For a bare template, the result of `_read_inherited` at its fork. None if it has the application.

    Attributes:
        pid: The template's process, or None once that has ended.
        app_target: The application that the forks of a bare template import. Set it before the first fork.
    """

    app_target: str

    def __init__(self, sock: socket.socket, pid: int, inherited: object = None) -> None:
        super().__init__(sock)
        self.pid: int | None = pid
        self.has_application = inherited is None
        self._inherited = inherited

    def refuse(self, reason: str) -> None:
        """Record and log why each task process imports the application from now on."""
        self.has_application, self.refusal = False, reason
        LOG.warning(
            "Each task process imports the application by itself, because %s. If you move such code into a lifespan or"
            " a task, the processes start at once and share the memory of one import.",
            reason,
        )

    async def fork_task_process(self, flags_fd: int, launch: Launch) -> ForkedChild | None:
        """Start a task process. Return None if it has to be a fresh interpreter. Raises `OSError`."""
        # With `launch.cwd`, the directory of the import has been deleted.
        is_usable = launch.cwd is None if self.has_application else _read_inherited() == self._inherited
        if self.pid is None or not is_usable:
            return None
        with contextlib.ExitStack() as files:
            fds = [flags_fd]
            if not self.has_application:
                files.callback(os.close, directory_fd := os.open(launch.cwd or ".", os.O_PATH))
                files.callback(os.close, state_fd := create_anonymous_file("echomq-environment"))
                state = [self.app_target, dict(launch.environ or os.environ), list(map(str, sys.path)), sys.argv]
                os.pwrite(state_fd, json.dumps(state).encode(), 0)
                fds += [directory_fd, state_fd]
            try:
                return await self._fork(fork_server.TASK_PROCESS, fds, fork_server.REPLY_TIMEOUT_S)
            except TimeoutError:
                self._give_up("does not respond")
            except UnsafeForkError as error:  # Keep the template, which reports the exits of its forks.
                if self.has_application:
                    self.refuse(str(error))
            return None

    def close(self) -> None:
        """End the template. Idempotent. Do not call this while `watch` runs."""
        self._kill()
        super().close()

    def _kill(self) -> None:
        pid, self.pid = self.pid, None
        if pid is not None:
            with contextlib.suppress(ChildProcessError):  # The application has reaped it.
                if not os.waitpid(pid, os.WNOHANG)[0]:
                    os.kill(pid, signal.SIGKILL)
                    os.waitpid(pid, 0)

    def _give_up(self, problem: str) -> None:
        if self.pid is not None:
            super()._give_up(problem)
            self._kill()


def start_template(close_fds: Sequence[int]) -> Template | None:
    """Fork the bare template, or return None if that is not safe. The control signals must be blocked.

    A task process leaves this function with `SystemExit`, so that it exits like any Python program. The callers must
    have nothing to clean up. `close_fds` must stay private to this process.
    """
    if sys.platform != "linux" or (inherited := _read_inherited()) is None:
        return None
    gc.freeze()  # A garbage collection writes to every object that is not frozen, which would copy the shared memory.
    with skip_deferred_imports():
        try:
            # A monitoring agent, such as `ddtrace-run`, may have started threads, which a fork would lack.
            if len(list(Path("/proc/self/task").iterdir())) > 1:
                return None
            client, requests = socket.socketpair()
            pid = os.fork()
        except OSError:
            return None
        if pid:
            requests.close()
            return Template(client, pid, inherited)
        _set_name(TEMPLATE_NAME)
        fork_server.forget_finalizers()
        fork = fork_server.serve_forks(requests, [client.detach(), *close_fds])
    socket_fd, liveness_fd, flags_fd, directory_fd, state_fd = fork.fds
    _set_name(PROCESS_MARKER)
    os.fchdir(directory_fd)
    os.close(directory_fd)
    with os.fdopen(state_fd, "rb") as file:
        app_target, environ, sys.path[:], sys.argv[:] = json.load(file)
    os.environ.clear()
    os.environ.update(environ)
    time.tzset()
    sys.path_importer_cache.clear()
    process_main.main(socket_fd, liveness_fd, flags_fd=flags_fd, app_target=app_target)
    sys.exit()


def fork_application(check: ForkCheck, bare: Template, app_target: str, close_fds: Sequence[int]) -> Template:
    """After the import, replace the bare template with one that has the application, or record why that is not safe.

    Returns the template to use. Call this before starting any thread or lifespan.
    """
    try:
        if (reason := check.find_shared_state(bare.pid)) is not None:
            raise UnsafeForkError(reason)  # noqa: TRY301 - one of several reasons
        template = _fork_and_check(check, app_target, [bare.socket.fileno(), *close_fds])
    except UnsafeForkError as error:
        bare.refuse(str(error))
    except Exception as error:  # /proc is restricted, or the system is out of resources.
        bare.refuse(f"the check for a safe fork has failed ({error!r})")
    else:
        bare.close()
        return template
    return bare


def _fork_and_check(check: ForkCheck, app_target: str, close_fds: Sequence[int]) -> Template:
    """Fork the template. That is also the trial which shows what a fork does to the threads of the import."""
    check.imports.generators.save()
    files = OpenFiles()
    files.flush_before_fork()
    client, requests = socket.socketpair()
    with contextlib.ExitStack() as on_failure:
        on_failure.enter_context(client)
        with requests, block_signals():  # The template never unblocks them.
            with _limit_fork_hooks() as late, warnings.catch_warnings(action="ignore"):  # Python warns of threads.
                pid = os.fork()
            if not pid:
                _serve_application(requests, check, files, app_target, [client.detach(), *close_fds])
        on_failure.callback((template := Template(client, pid)).close)
        if late or not select.select([client], [], [], fork_server.REPLY_TIMEOUT_S)[0] or not client.recv(1):
            raise UnsafeForkError("a hook that the import has registered for forks has blocked or crashed")
        if (reason := check.find_missing_thread(pid)) is not None:
            raise UnsafeForkError(reason)
        on_failure.pop_all()
    return template


@contextlib.contextmanager
def _limit_fork_hooks() -> Iterator[list[None]]:
    """Interrupt the hooks of `os.register_at_fork` that block this process. The list has an entry for each."""
    late: list[None] = []

    def interrupt(*_: object) -> None:
        late.append(None)
        raise TimeoutError("This hook has blocked a fork")  # Python prints it, and goes on with the next hook.

    previous = signal.signal(signal.SIGALRM, interrupt)
    signal.setitimer(signal.ITIMER_REAL, fork_server.REPLY_TIMEOUT_S, fork_server.REPLY_TIMEOUT_S)
    try:
        yield late
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, previous or signal.SIG_DFL)


def _serve_application(
    requests: socket.socket, check: ForkCheck, files: OpenFiles, app_target: str, close_fds: Sequence[int]
) -> NoReturn:
    """Be the template that has the application, and in each of its forks a task process."""
    with fork_server.exit_on_error():
        _set_name(TEMPLATE_NAME)
        fork_server.forget_finalizers()
        requests.send(b"\0")
        # A thread that has restarted here can open a connection at any time, so each fork checks what it has inherited.
        fork = fork_server.serve_forks(requests, close_fds, check.find_open_file)
        _set_name(PROCESS_MARKER)
        check.imports.generators.restore()
        run_forked_task_process(fork, app_target)
        fork_server.exit_fork(0, files)


def run_forked_task_process(fork: ForkRequest, app_target: str) -> None:
    """Be a task process that has inherited the application."""
    # The hook would configure logging again, and so undo the application's setup.
    os.environ.pop(SETUP_HOOK_VARIABLE, None)
    socket_fd, liveness_fd, flags_fd = fork.fds
    process_main.main(socket_fd, liveness_fd, flags_fd=flags_fd, app_target=app_target)


def _read_inherited() -> object:
    """Return what a new interpreter would inherit and a fork cannot take over, or None if that cannot be read."""
    try:
        return (
            [
                line
                for line in Path("/proc/self/status").read_bytes().splitlines()
                if line.startswith(_INHERITED_STATUS)
            ],
            Path("/proc/self/limits").read_bytes(),
            os.getpriority(os.PRIO_PROCESS, 0),
            [(stat.st_dev, stat.st_ino) for stat in (os.fstat(1), os.fstat(2), Path("/").stat())],
            {name: value for name, value in dict(os.environ).items() if name.startswith(_STARTUP_VARIABLES)},
        )
    except OSError:
        return None


def _set_name(name: str) -> None:
    with contextlib.suppress(OSError):
        Path("/proc/self/comm").write_text(name, encoding="ascii")
