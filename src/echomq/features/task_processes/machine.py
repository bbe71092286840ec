"""Reads how much memory is free and what processes are doing, for the pool of task processes and the supervisor."""

import contextlib
import os
import sys
import time  # noqa: TID251 - the start of a process is on the clocks of the system
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import cache
from pathlib import Path
from typing import Final

import psutil

from echomq.engine.worker.telemetry.stats import read_memory
from echomq.features.task_processes.subprocesses import list_cgroups

MIB: Final = 2**20

# For versions 2 and 1 of control groups: the files with limits, the file with the use, and the prefix in `memory.stat`.
_MEMORY_FILES: Final = (
    (("memory.max", "memory.high"), "memory.current", ""),
    (("memory.limit_in_bytes",), "memory.usage_in_bytes", "total_"),
)
_CACHES: Final = ("active_file", "inactive_file", "slab_reclaimable")
_NO_LIMIT_BYTES: Final = 2**60
"""Version 1 shows a number above this for a group without a limit."""
GPU_DEVICES = ("/dev/nvidia-uvm", "/dev/kfd", "/dev/dxg", "/dev/dri/renderD", "/dev/accel")
"""What CUDA, ROCm, WSL and other accelerators open. Merely listing NVIDIA's GPUs opens other devices."""


def available_memory(pids: Collection[int], root: Path = Path("/")) -> int | None:
    """Return the free bytes of the machine or the container, whichever has fewer, or None if nothing can be read.

    Cached files and directory entries count as free, because the system drops them when it needs room.

    Args:
        pids: If a control group shows a limit but not its use, these processes and their descendants count as the use.
        root: Replaced by tests.
    """
    amounts = []
    with contextlib.suppress(Exception):  # /proc may be restricted.
        amounts.append(psutil.virtual_memory().available)

    @cache
    def measure_use() -> int:
        return sum(read_memory(pid).proportional for pid in {*pids, *list_descendants(pids, list_children())})

    for directory in dict.fromkeys(list_cgroups("memory", root)):
        amounts += _read_free_bytes(directory, measure_use)
    return min(amounts, default=None)


def _read_free_bytes(directory: Path, measure_use: Callable[[], int]) -> Iterable[int]:
    stats: dict[str, int] = {}
    with contextlib.suppress(OSError, ValueError):  # Some sandboxes lack the file.
        stats = {name: int(size) for name, size in map(str.split, (directory / "memory.stat").read_text().splitlines())}
    for limit_names, usage_name, prefix in _MEMORY_FILES:
        limits = [_read_number(directory / name) for name in limit_names]
        if prefix:  # Version 1 also reports the limits of ancestors that the container does not show.
            limits.append(stats.get("hierarchical_memory_limit"))
        if (limit := min(filter(None, limits), default=_NO_LIMIT_BYTES)) >= _NO_LIMIT_BYTES:
            continue
        if usage := _read_number(directory / usage_name):
            usage -= sum(stats.get(f"{prefix}{name}", 0) for name in _CACHES)
        yield max(0, limit - (usage or measure_use()))


def _read_number(path: Path) -> int | None:
    try:
        return int(path.read_text())
    except OSError, ValueError:  # Without a limit, version 2 has the word "max".
        return None


def count_spare_files() -> int | None:
    """Return how many more files this process can open, or None if that is unknown or unlimited.

    A quarter of the limit does not count. It is kept for connections to the server, and for async and thread jobs.
    """
    try:
        limit = os.sysconf("SC_OPEN_MAX")  # The current soft limit.
        return None if limit < 0 else limit - limit // 4 - psutil.Process().num_fds()
    except Exception:  # /proc is restricted.
        return None


def list_children() -> dict[int, list[int]]:
    """Return the children of every process. This reads a file for each process of the machine."""
    children: dict[int, list[int]] = defaultdict(list)
    with contextlib.suppress(Exception):  # /proc may be restricted.
        for pid in psutil.pids():
            with contextlib.suppress(psutil.Error):
                children[psutil.Process(pid).ppid()].append(pid)
    return children


def list_descendants(
    pids: Collection[int], children: Mapping[int, list[int]], excluded: Collection[int] = ()
) -> list[int]:
    """Return the descendants of these processes, without the `excluded` processes and theirs."""
    found, pending, seen = [], list(pids), {*pids, *excluded}
    while pending:
        for child in children.get(pending.pop(), ()):
            if child not in seen:
                seen.add(child)
                found.append(child)
                pending.append(child)
    return found


def read_descendants_cpu_s() -> float:
    """Return the CPU time of this process's living descendants, and of the programs that those have waited for."""
    total = 0.0
    with contextlib.suppress(Exception):  # /proc may be restricted.
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)  # Without children, this raises at once.
        for process in psutil.Process().children(recursive=True):
            with contextlib.suppress(psutil.Error):
                total += sum(process.cpu_times()[:4])
    return total


def resident_bytes(pid: int) -> int:
    """Return the resident memory of a process, or 0 if it cannot be read. Much faster than `read_memory`."""
    try:
        return psutil.Process(pid).memory_info().rss
    except Exception:  # It has exited, or /proc is restricted.
        return 0


def find_gpu(pid: int) -> str | None:
    """Return the device of a GPU that a process has open, if any. Only Linux shows that."""
    with contextlib.suppress(OSError):
        for link in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(OSError):  # It has been closed.
                if (target := str(link.readlink())).startswith(GPU_DEVICES):
                    return target
    return None


def cpu_wait_s(pid: int) -> float:
    """Return for how long the main thread of a process has waited for a free CPU, or 0 if that cannot be read."""
    try:
        return int(Path(f"/proc/{pid}/schedstat").read_bytes().split()[1]) / 1e9
    except OSError, IndexError:
        return 0.0


def age_s(pid: int) -> float:
    """Return for how long a process has run at least, or 0 if that cannot be read."""
    with contextlib.suppress(Exception):  # It has exited, or /proc is restricted.
        if sys.platform == "linux":  # There, psutil's `create_time` can be a second off.
            start_ticks = int(_read_status(Path(f"/proc/{pid}"))[19])
            return time.clock_gettime(time.CLOCK_BOOTTIME) - (start_ticks + 1) / os.sysconf("SC_CLK_TCK")
        else:  # noqa: RET505 - for type checkers, which only check one branch
            return time.time() - psutil.Process(pid).create_time()
    return 0.0


def is_computing(pid: int, cpu_times: dict[int, float]) -> bool:
    """Return whether a thread of the process is using a CPU, or would if one were free. True if that is unknown.

    Only Linux shows the states of threads. Elsewhere, a process counts as computing if it has used 5 ms of CPU time
    since the last call with the same `cpu_times`.
    """
    try:
        if psutil.LINUX:
            threads = Path(f"/proc/{pid}/task")
            # A thread that waits for a disk (D) may be short of memory, so it is no reason for more processes either.
            return _is_runnable(threads / str(pid)) or any(map(_is_runnable, threads.iterdir()))
        previous, cpu_times[pid] = cpu_times.get(pid, 0.0), sum(psutil.Process(pid).cpu_times()[:2])
        return cpu_times[pid] - previous >= 0.005
    except Exception:  # It has exited, or /proc is restricted.
        return True


def _is_runnable(thread: Path) -> bool:
    return _read_status(thread)[0] in (b"R", b"D")


def _read_status(directory: Path) -> list[bytes]:
    """Return the fields of a `stat` file after the name, which may contain spaces."""
    return (directory / "stat").read_bytes().rpartition(b")")[2].split()
