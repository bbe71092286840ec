"""Decides whether there is enough free memory for another worker process.

The supervisor asks before it starts a process beside the existing ones, whether as a replacement or as an addition.
`measure` reads what the processes use, `available_memory` reads what is free, and `find_room` decides.

With `--preload`, one process imports the application and leaves a *fork server* behind. The later processes are *forks*
of that server. They share the memory of the import, so a new fork needs less than a fresh interpreter.

See "Room for another process" in docs/reference/workers.md.
"""

import contextlib
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import psutil

from echomq.engine.worker.stats import read_memory
from echomq.features.task_processes.subprocesses import list_cgroups

MIB: Final = 2**20

# The files with a control group's limit and its use, and the prefix in `memory.stat`, for versions 2 and 1.
_MEMORY_FILES: Final = (
    ("memory.max", "memory.current", ""),
    ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),
)


class Footprint(NamedTuple):
    """The memory of one worker process, with its task processes and all programs that they have started.

    Attributes:
        own_bytes: The memory of those processes, with each shared page divided among its users. 0 if it cannot be read.
        preloaded_bytes: With `--preload`, the imported application, which they share with the other forks.
    """

    own_bytes: int
    preloaded_bytes: int = 0


class ProcessMemory(NamedTuple):
    """What the decision needs to know of one worker process.

    Attributes:
        footprint: Its memory now.
        takes_jobs: Whether it is going to run more jobs, and so may grow to `--max-memory`.
        is_new: Whether it may have yet to load what the other processes hold, such as a model.
        is_fork: Whether it shares a preloaded application, and so does not have to load that part.
    """

    footprint: Footprint
    takes_jobs: bool = True
    is_new: bool = False
    is_fork: bool = False


class Room(NamedTuple):
    """How much memory another worker process would take, and how much there is for it.

    Attributes:
        copy_bytes: The size of the largest process, which a new one will probably reach too.
        needed_bytes: That size, or for an added process `--max-memory` if that is more.
        spare_bytes: The free memory, less what the existing processes may still take.
    """

    copy_bytes: int
    needed_bytes: int
    spare_bytes: int

    def holds(self, copies: int) -> bool:
        """Return whether this many more processes would fit."""
        return copies * self.needed_bytes <= self.spare_bytes

    def __str__(self) -> str:
        return (
            f"another may take {self.needed_bytes / MIB:.0f} MiB of the {self.spare_bytes / MIB:.0f} MiB that are free"
        )


def find_room(
    processes: Sequence[ProcessMemory], *, free_bytes: int | None, max_memory_bytes: int, is_fork: bool, is_added: bool
) -> Room | None:
    """Return the room for another process, or None if the memory cannot be read.

    For example, 450 MiB are free, `--max-memory` is 250 MiB, and two processes use 100 MiB each. Each of them may grow
    by 150 MiB, which leaves 150 MiB. That holds one more process of 100 MiB.

    Args:
        processes: All worker processes of the command, including those that are starting or draining.
        free_bytes: The result of `available_memory`.
        max_memory_bytes: `--max-memory`, or 0. A preloaded application counts toward this limit in every process.
        is_fork: Whether the new process shares the preloaded application, instead of importing it again.
        is_added: Whether the new process is a permanent addition, instead of replacing another.
    """
    footprints = [process.footprint for process in processes]
    if free_bytes is None or not any(each.own_bytes for each in footprints):
        return None
    # The size of the largest process, without and with the preloaded application.
    fork_bytes, whole_bytes = max(each.own_bytes for each in footprints), max(map(sum, footprints))
    preloaded_bytes = whole_bytes - fork_bytes
    reserved = 0
    for process in processes:
        size = process.footprint.own_bytes + preloaded_bytes if process.is_fork else sum(process.footprint)
        if process.takes_jobs:
            # Set aside what the process may still take: up to `--max-memory`, or if it is new, up to the size of the
            # largest process.
            reserved += max(0, max_memory_bytes - size, whole_bytes - size if process.is_new else 0)
    needed_bytes = max(whole_bytes, max_memory_bytes if is_added else 0) - (preloaded_bytes if is_fork else 0)
    return Room(fork_bytes if is_fork else whole_bytes, needed_bytes, max(0, free_bytes - reserved))


def measure(fork_servers: Mapping[int, int | None]) -> dict[int, Footprint]:
    """Return the footprint of each worker process.

    Args:
        fork_servers: For the pid of each worker process, the pid of its fork server if it has one.
    """
    children = _list_children()
    workers_per_server = Counter(filter(None, fork_servers.values()))
    roots = {*fork_servers, *workers_per_server}
    # With `--preload`, task processes are children of the fork server, so the process tree does not show which worker
    # process uses them. Their memory is divided equally among the server's worker processes.
    task_bytes = {
        server: sum(_read_tree(pid, children, roots, is_fork=True) for pid in children[server] if pid not in roots)
        for server in workers_per_server
    }
    footprints = {}
    for pid, server in fork_servers.items():
        own_bytes = _read_tree(pid, children, roots, is_fork=server is not None)
        if server is None:
            footprints[pid] = Footprint(own_bytes)
        else:
            memory = read_memory(pid)
            own_bytes += task_bytes[server] // workers_per_server[server]
            footprints[pid] = Footprint(own_bytes, memory.resident - memory.private)
    return footprints


def _read_tree(pid: int, children: Mapping[int, list[int]], excluded: Collection[int], *, is_fork: bool) -> int:
    """Return the bytes of a process and its descendants, with the pages that they share counted once."""
    memory = read_memory(pid)
    # Of a fork, count only the private pages. The caller reports its shared pages as `preloaded_bytes`.
    total, pending = memory.private if is_fork else memory.proportional, list(children[pid])
    seen = {pid, *excluded}
    while pending:
        if (descendant := pending.pop()) not in seen:
            seen.add(descendant)
            total += read_memory(descendant).proportional
            pending += children[descendant]
    return total


def _list_children() -> dict[int, list[int]]:
    children: dict[int, list[int]] = defaultdict(list)
    with contextlib.suppress(Exception):  # /proc may be restricted.
        for pid in psutil.pids():
            with contextlib.suppress(psutil.Error):
                children[psutil.Process(pid).ppid()].append(pid)
    return children


def available_memory(root: Path = Path("/")) -> int | None:
    """Return the free bytes of the machine or the container, whichever has fewer. Tests replace `root`.

    Cached files count as free, because the system drops them when it needs room. None means that nothing can be read.
    """
    amounts = []
    with contextlib.suppress(Exception):  # /proc may be restricted.
        amounts.append(psutil.virtual_memory().available)
    for directory in list_cgroups("memory", root):
        for limit_name, usage_name, prefix in _MEMORY_FILES:
            with contextlib.suppress(OSError, ValueError):  # Without a limit, version 2 has the word "max".
                limit, usage = (int((directory / name).read_text()) for name in (limit_name, usage_name))
                amounts.append(max(0, limit - usage + _cached_bytes(directory, prefix)))
    return min(amounts, default=None)


def _cached_bytes(directory: Path, prefix: str) -> int:
    try:
        stats = dict(line.split() for line in (directory / "memory.stat").read_text().splitlines())
    except OSError:  # Some sandboxes lack the file.
        return 0
    return sum(int(stats.get(f"{prefix}{name}", 0)) for name in ("active_file", "inactive_file"))
