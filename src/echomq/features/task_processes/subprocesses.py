"""Helpers for starting child processes, tying their lifetime and signals to their parent's, and counting CPUs.

The supervisor uses `ChildInterpreter` to start worker processes, and a worker uses it to start task processes. Each
child gets a socket for messages and the read end of a *liveness pipe*. The parent holds the write end and never writes
to it. When the parent dies, even by SIGKILL, the pipe closes, and the child kills its own process group.
"""

import contextlib
import json
import math
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import IO, Any, Final, NamedTuple, NoReturn, Self

from echomq._utils.platforms import register_at_fork
from echomq._utils.signals import CONTROL_SIGNALS, block_signals

if sys.platform != "win32":
    import fcntl

SETUP_HOOK_VARIABLE: Final = "ECHOMQ_TASK_PROCESS_SETUP"
"""An environment variable naming a `module:function` that a task process calls at startup, to set up logging."""

_INDEX_VARIABLE: Final = "ECHOMQ_PROCESS_INDEX"
_MAX_KILL_PASSES: Final = 20
_BOOTSTRAP_PREFIX: Final = "ECHOMQ_BOOTSTRAP_"
_MAX_VARIABLE_LENGTH: Final = 100_000  # Linux allows 128 KiB, which a long list of queues exceeds.
# The program that a new interpreter runs with `-c`. It takes the import path, `sys.argv` and the keyword arguments from
# numbered variables, and then imports and calls the entry point.
_BOOTSTRAP: Final = (
    "import gc, json, os, sys; path, sys.argv[:], kwargs = json.loads(''.join(map(os.environ.pop, {variables})));"
    " sys.path[:] = dict.fromkeys(each for entry in path for each in (sys.path if entry is None else [entry]));"
    " sys.stdout and sys.stdout.reconfigure(line_buffering=True);"  # As in a terminal, also for a file or a pipe.
    # Garbage collections would take a tenth of the import's time, so they are paused. Freezing and unfreezing moves the
    # imported objects to the oldest generation, which is rarely scanned.
    " collects = gc.isenabled(); gc.disable(); from {module} import {function};"
    " gc.freeze(); gc.unfreeze(); collects and gc.enable(); sys.exit({function}(**kwargs))"
)


class Launch(NamedTuple):
    """Where a new interpreter starts. None stands for the value in this process.

    Attributes:
        environ: The environment.
        cwd: The working directory.
        executable: The interpreter.
        path: The import path. An entry of None stands for the path that the interpreter has by itself.
    """

    environ: Mapping[str, str] | None = None
    cwd: str | None = None
    executable: str | None = None
    path: Sequence[str | None] | None = None


_INHERITED: Final = Launch()


def current_directory() -> str | None:
    """Return the working directory, or None if it has been deleted, even if another one now has its path."""
    try:
        return str(Path.cwd())
    except OSError:
        return None


def require_directory() -> str:
    """Return the working directory, or raise a `FileNotFoundError` that names it."""
    if (directory := current_directory()) is None:
        raise FileNotFoundError(f"The working directory has been deleted: {os.environ.get('PWD', 'unknown path')}")
    return directory


class ChildInterpreter:
    """A fresh Python process with this one's import path and flags, in its own session.

    It has no controlling terminal, so a program that prompts for input fails instead of suspending the process group.

    Args:
        entry_point: The `module:function` for the process to call with `socket_fd`, `liveness_fd` and `kwargs`. It
            should pass `liveness_fd` to `exit_with_parent`, install its signal handlers and call `unblock_signals`.
        title: A command-line argument that identifies the process, for example in `ps`.
        kwargs: JSON-serializable arguments.
        pass_fds: Further file descriptors to inherit.
        launch: The environment, directory, interpreter and import path, where they differ from this process's.

    Attributes:
        popen: The process.
        socket: This end of a socket pair. The caller must close it.
        liveness_pipe: Closing it kills the process group. The caller must do so eventually.

    Raises:
        OSError: The system is out of resources.
    """

    def __init__(
        self,
        entry_point: str,
        title: str,
        kwargs: Mapping[str, object],
        *,
        pass_fds: Sequence[int] = (),
        launch: Launch = _INHERITED,
    ) -> None:
        with contextlib.ExitStack() as on_failure, contextlib.ExitStack() as child_ends:
            self.socket, self.liveness_pipe, fds = open_child_channels(on_failure, child_ends)
            command, environ = _bootstrap(entry_point, {**kwargs, **fds}, launch)
            # The child inherits the blocked signals, so an early signal waits until the child has its handlers.
            child_ends.enter_context(block_signals())
            self.popen = subprocess.Popen(  # noqa: S603 - the command contains no untrusted input
                [*command, title],
                env=environ,
                cwd=launch.cwd,
                pass_fds=[*fds.values(), *pass_fds],
                stdin=subprocess.DEVNULL,
                start_new_session=True,
            )
            on_failure.pop_all()

    def keep_after_exec(self) -> list[int]:
        """Keep the channels open across `exec_interpreter`, and return the arguments for `adopt`."""
        fds = [self.socket.fileno(), self.liveness_pipe.fileno()]
        for fd in fds:
            os.set_inheritable(fd, True)  # noqa: FBT003 - positional-only
        return [self.popen.pid, *fds]

    @classmethod
    def adopt(cls, pid: int, socket_fd: int, pipe_fd: int) -> Self:
        """Take over an interpreter that this process started before `exec_interpreter`."""
        for fd in (socket_fd, pipe_fd):
            os.set_inheritable(fd, False)  # noqa: FBT003 - positional-only
        child = cls.__new__(cls)
        child.popen = _AdoptedProcess(sys.executable)
        child.popen.pid = pid
        child.socket, child.liveness_pipe = socket.socket(fileno=socket_fd), os.fdopen(pipe_fd, "wb", buffering=0)
        return child


class _AdoptedProcess(subprocess.Popen[bytes]):
    def _execute_child(self, *_: object) -> None:
        """Start nothing. `Popen` has no public way to wrap a child that is already running."""


def open_child_channels(
    own_ends: contextlib.ExitStack, child_ends: contextlib.ExitStack
) -> tuple[socket.socket, IO[bytes], dict[str, int]]:
    """Return the parent's socket and liveness pipe, and the child's `socket_fd` and `liveness_fd`."""
    sock, child_socket = socket.socketpair()
    own_ends.enter_context(sock)
    child_ends.enter_context(child_socket)
    read_fd, write_fd = os.pipe()
    child_ends.callback(os.close, read_fd)
    pipe = own_ends.enter_context(os.fdopen(write_fd, "wb", buffering=0))
    return sock, pipe, {"socket_fd": child_socket.fileno(), "liveness_fd": read_fd}


def exec_interpreter(entry_point: str, kwargs: Mapping[str, object]) -> NoReturn:
    """Replace this process with a fresh interpreter that calls `module:function`. `ps` shows the same arguments."""
    command, environ = _bootstrap(entry_point, kwargs, _INHERITED)
    os.execve(sys.executable, [*command, *sys.orig_argv[1:]], environ)  # noqa: S606


def _bootstrap(entry_point: str, kwargs: Mapping[str, object], launch: Launch) -> tuple[list[str], dict[str, str]]:
    """Return the command and environment variables that make a new interpreter call a function."""
    module, function = entry_point.split(":")
    flags = subprocess._args_from_interpreter_flags()  # type: ignore[attr-defined]  # noqa: SLF001 - as in multiprocessing
    if getattr(sys.__stdout__, "write_through", False):
        flags.append("-u")
    state = json.dumps([launch.path or list(map(str, sys.path)), sys.argv, kwargs])
    parts = {
        f"{_BOOTSTRAP_PREFIX}{number}": state[start : start + _MAX_VARIABLE_LENGTH]
        for number, start in enumerate(range(0, len(state), _MAX_VARIABLE_LENGTH))
    }
    code = _BOOTSTRAP.format(variables=[*parts], module=module, function=function)
    environ = {**(os.environ if launch.environ is None else launch.environ), **parts}
    return [launch.executable or sys.executable, *flags, "-P", "-c", code], environ


_process_index = 0


def set_process_index(index: int) -> None:
    """Record the index that the supervisor has assigned to this worker process, or to this task process's worker."""
    global _process_index  # noqa: PLW0603 - it describes the whole process
    _process_index = index
    export_process_index()


def get_process_index() -> int:
    """Return the index that was assigned to this process, or 0."""
    return _process_index


def export_process_index() -> None:
    """Set `ECHOMQ_PROCESS_INDEX` for the application. It is 0 in a process that no supervisor has assigned an index to.

    An inherited value is overwritten. For example, a task in worker process 3 may have started this program.
    """
    os.environ[_INDEX_VARIABLE] = str(_process_index)


def exit_with_parent(liveness_fd: int) -> None:
    """Arrange for this process group to be killed when the parent exits or closes its end of the pipe."""
    kill_on_hangup(liveness_fd)

    def wait_for_hangup() -> None:
        with contextlib.suppress(OSError):  # A task closed the descriptor.
            os.read(liveness_fd, 1)
            kill_own_group()

    threading.Thread(target=wait_for_hangup, name="echomq-parent-monitor", daemon=True).start()


def kill_on_hangup(liveness_fd: int) -> None:
    """The part of `exit_with_parent` that needs no thread, and so works while C code holds the GIL. Linux only."""
    os.set_inheritable(liveness_fd, False)  # noqa: FBT003 - positional-only
    if sys.platform == "linux":
        # Have the kernel send SIGKILL, in place of SIGIO, to this process group when the pipe closes.
        fcntl.fcntl(liveness_fd, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(liveness_fd, fcntl.F_SETOWN, -os.getpgrp())
        fcntl.fcntl(liveness_fd, fcntl.F_SETFL, fcntl.fcntl(liveness_fd, fcntl.F_GETFL) | os.O_ASYNC)


def kill_own_group() -> None:
    """Kill this process and the programs that it started."""
    os.killpg(0, signal.SIGKILL)


def kill_session(leader: int) -> None:
    """Kill every process in a session. `killpg` alone would miss children in their own process groups.

    The resource tracker of `multiprocessing` is spared. When the others have died, it frees their shared memory and
    semaphores, and exits.
    """
    handled = set(filter(_is_resource_tracker, _session_members(leader) - {leader}))
    with contextlib.suppress(ProcessLookupError, PermissionError):
        (os.kill if handled else os.killpg)(leader, signal.SIGKILL)
    handled.add(leader)
    for _ in range(_MAX_KILL_PASSES):  # A process can start another one just before it dies.
        if not (survivors := _session_members(leader) - handled):
            return
        for pid in survivors:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.kill(pid, signal.SIGKILL)
        handled |= survivors


def _is_resource_tracker(pid: int) -> bool:
    import psutil  # noqa: PLC0415 - as below

    try:
        return any("resource_tracker import main" in argument for argument in psutil.Process(pid).cmdline())
    except Exception:  # It has exited, or /proc is restricted.
        return False


def _session_members(leader: int) -> set[int]:
    import psutil  # noqa: PLC0415 - a worker has it loaded, and it would delay the command and the launcher

    try:
        pids = psutil.pids()
    except Exception:  # /proc is empty or not mounted, or the worker is out of file descriptors.
        return set()
    return {pid for pid in pids if _session_id(pid) == leader}


def _session_id(pid: int) -> int | None:
    try:
        return os.getsid(pid)
    except OSError:  # The process has exited.
        return None


def describe_exit(returncode: int) -> str:
    """Describe a `Popen.returncode`, such as "exited with code 3" or "was killed by SIGKILL"."""
    if returncode >= 0:
        return f"exited with code {returncode}"
    try:
        return f"was killed by {signal.Signals(-returncode).name}"
    except ValueError:
        return f"was killed by signal {-returncode}"


# One entry for each open `default_signals_in_forks` block. The fork hooks below only act while there is one.
_fork_scopes: list[None] = []
_forking_thread = threading.local()


@contextlib.contextmanager
def default_signals_in_forks() -> Iterator[None]:
    """Give processes that are forked during the block the default handling of the control signals.

    They would otherwise inherit the worker's handlers and ignore `terminate()`, which makes `multiprocessing` hang.
    """
    _fork_scopes.append(None)
    try:
        yield
    finally:
        if _fork_scopes:  # A fork starts with none.
            _fork_scopes.pop()


def _before_fork() -> None:
    # Python discards signals that arrive before a new process has run its fork hooks, so hold them back until then.
    _forking_thread.mask = signal.pthread_sigmask(signal.SIG_BLOCK, CONTROL_SIGNALS) if _fork_scopes else None


def _restore_signal_mask() -> None:
    mask: Any = getattr(_forking_thread, "mask", None)
    if mask is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _after_fork_in_child() -> None:
    if _fork_scopes:
        _fork_scopes.clear()
        # The wakeup descriptor is shared with the parent, whose event loop would handle this process's signals.
        signal.set_wakeup_fd(-1)
        for signum in CONTROL_SIGNALS:
            if callable(signal.getsignal(signum)):
                signal.signal(signum, signal.SIG_DFL)
        signal.signal(signal.SIGINT, signal.default_int_handler)
    _restore_signal_mask()


register_at_fork(before=_before_fork, after_in_parent=_restore_signal_mask, after_in_child=_after_fork_in_child)


def allowed_cpus() -> set[int]:
    """Return the CPUs in the affinity mask, or all of them if the mask cannot be read."""
    if hasattr(os, "sched_getaffinity"):
        with contextlib.suppress(OSError):
            return os.sched_getaffinity(0)
    return set(range(os.cpu_count() or 1))


def available_cpus(root: Path = Path("/")) -> int:
    """Return the number of CPUs that the affinity mask and the quotas allow, rounded up. Tests replace `root`."""
    count = len(allowed_cpus())
    for directory in list_cgroups("cpu", root):
        for names in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):  # Versions 2 and 1.
            with contextlib.suppress(OSError, ValueError):  # Without a limit, the quota is "max" or -1.
                quota, period = (int(word) for name in names for word in (directory / name).read_text().split())
                if quota > 0 and period > 0:
                    count = min(count, math.ceil(quota / period))
    return count


def list_cgroups(controller: str, root: Path) -> Iterator[Path]:
    """Yield the possible directories of this process's control groups and their ancestors. Some may not exist.

    A limit on any ancestor applies too. In a container, the process's own group may be mounted at the top.
    """
    with contextlib.suppress(OSError, ValueError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            # A line is `0::/path` in version 2, and for example `4:cpu,cpuacct:/path` in version 1.
            _, controllers, path = line.split(":", 2)
            if not controllers or controller in controllers.split(","):
                group = PurePosixPath(path.lstrip("/"))
                for ancestor in (group, *group.parents):
                    for mount in (controller, controllers) if controllers else ("",):
                        yield root / "sys/fs/cgroup" / mount / ancestor
