"""Decides whether the imported application is safe to fork. Linux only.

Forks share whatever the import has opened, and lack its threads. The check compares facts about the process before and
after the import, instead of knowing libraries. When in doubt it refuses, and each task process then imports the
application by itself. Each `find_` method returns the reason for a refusal, or None.

A plain value that the import has computed, such as the time, is not a reason. It is the same in all processes.
"""

import contextlib
import gc
import os
import signal
import stat
import sys
import threading
from collections import Counter
from collections.abc import Collection
from pathlib import Path
from typing import Final

import psutil

from echomq._utils.clock import SYSTEM_CLOCK
from echomq.features.task_processes.import_watch import ImportWatch

if sys.platform != "win32":
    import fcntl

_STATELESS_DEVICES: Final = ("/dev/null", "/dev/random", "/dev/urandom", "/dev/zero")
_HARMLESS_THREADS: Final = ("jemalloc_bg_thd",)  # It only returns free memory to the system.
_THREAD_EXIT_S: Final = 0.05
"""A thread that has been joined can still be listed for a moment."""


class ForkCheck:
    """Create this just before the import, and run the import in `imports.watch()`. Raises `OSError` without /proc.

    Attributes:
        imports: What the import has done.
    """

    def __init__(self) -> None:
        self.imports = ImportWatch()
        self._files = _list_files()
        self._streams = {self._files.get(fd) for fd in (1, 2)}
        self._mappings = _list_shared_mappings()

    def find_shared_state(self, own_child: int | None) -> str | None:
        """Look for anything that the forks would share. `own_child` is a child process that does not count."""
        if not self.imports.is_complete:
            return "other tools, such as a debugger or coverage, have taken the ids of `sys.monitoring`"
        if self.find_open_file() is not None:
            gc.collect()  # The import may have dropped a file or a client without closing it.
        return (
            self.find_open_file()
            or self._find_mapping()
            or _find_child_process(own_child)
            or _find_timer()
            or self.imports.find_unique_value()
        )

    def find_open_file(self, own_fds: Collection[int] = ()) -> str | None:
        """Look for a new descriptor that forks cannot share. `own_fds` do not count."""
        for fd, identity in _list_files().items():
            if fd in own_fds or identity == self._files.get(fd) or identity in self._streams:
                continue
            with contextlib.suppress(OSError):  # A thread has closed it.
                target = str(Path(f"/proc/self/fd/{fd}").readlink())
                if target.startswith("socket:"):
                    return f"the import has opened {_describe_socket(fd)}{self.imports.locate_socket(fd)}"
                if "\nlock:" in Path(f"/proc/self/fdinfo/{fd}").read_text(encoding="ascii"):
                    return f"the import has locked {target}"
                if not (target in _STATELESS_DEVICES or _is_log(fd) or _is_metrics_file(target)):
                    return f"the import has opened {target}"
        return None

    def find_missing_thread(self, fork_pid: int) -> str | None:
        """Look for a thread that a fork lacks.

        A library that is prepared for a fork stops its threads before, as OpenBLAS does, or starts them again in the
        fork, as OpenTelemetry does.
        """
        if _find_missing_thread(fork_pid) is not None:
            SYSTEM_CLOCK.sleep(_THREAD_EXIT_S)
        if (native_id := _find_missing_thread(fork_pid)) is None:
            return None
        names = _list_threads(os.getpid()) | {each.native_id: each.name for each in threading.enumerate()}
        return f"the import has started the thread {names.get(native_id, '')}{self.imports.locate_thread(native_id)}"

    def _find_mapping(self) -> str | None:
        paths = (path for _, path in _list_shared_mappings() - self._mappings if not _is_metrics_file(path))
        return next((f"the import has mapped {path} as shared memory" for path in paths), None)


def _list_files() -> dict[int, tuple[int, int]]:
    """Return the device and the inode of each open descriptor."""
    files = {}
    for path in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):  # It was the descriptor of this listing.
            status = os.fstat(fd := int(path.name))
            files[fd] = status.st_dev, status.st_ino
    return files


def _list_shared_mappings() -> set[tuple[str, str]]:
    """Return the addresses and the path of each mapping that is shared and writable."""
    lines = (line.split(maxsplit=5) for line in os.fsdecode(Path("/proc/self/maps").read_bytes()).splitlines())
    return {(fields[0], fields[-1]) for fields in lines if fields[1][1::2] == "ws"}


def _is_log(fd: int) -> bool:
    flags = fcntl.fcntl(fd, fcntl.F_GETFL)
    return stat.S_ISREG(os.fstat(fd).st_mode) and flags & (os.O_ACCMODE | os.O_APPEND) == os.O_WRONLY | os.O_APPEND


def _is_metrics_file(path: str) -> bool:
    """In its multiprocess mode, prometheus-client notices a fork, and opens other files."""
    directory = os.environ.get("PROMETHEUS_MULTIPROC_DIR")
    return bool(directory) and Path(path).parent == Path(directory or "").resolve()


def _describe_socket(fd: int) -> str:
    with contextlib.suppress(psutil.Error):
        for each in psutil.Process().net_connections("inet"):
            if each.fd == fd and each.raddr:
                return f"a connection to {each.raddr.ip}:{each.raddr.port}"
    return "a socket"


def _find_child_process(own_child: int | None) -> str | None:
    for child in psutil.Process().children():
        with contextlib.suppress(psutil.NoSuchProcess):
            if child.pid != own_child and child.status() != psutil.STATUS_ZOMBIE:
                return f"the import has started the process {child.name()}"
    return None


def _find_timer() -> str | None:
    timers = (signal.ITIMER_REAL, signal.ITIMER_VIRTUAL, signal.ITIMER_PROF)
    return "the import has started an interval timer" if any(signal.getitimer(each)[0] for each in timers) else None


def _find_missing_thread(fork_pid: int) -> int | None:
    restarted = Counter(_list_threads(fork_pid).values())
    for native_id, name in _list_threads(os.getpid()).items():
        restarted[name] -= 1
        if restarted[name] < 0 and name not in _HARMLESS_THREADS:
            return native_id
    return None


def _list_threads(pid: int) -> dict[int, str]:
    """Return the name of each thread but the main one, by its native id."""
    names = {}
    for path in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(OSError):  # The thread has ended.
            names[int(path.name)] = os.fsdecode((path / "comm").read_bytes()).strip()
    names.pop(pid, None)
    return names
