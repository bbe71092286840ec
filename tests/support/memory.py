"""Imitates a container's memory limit for `echomq worker`, without the privileges that a control group needs.

A limit has two effects, and a test can choose either or both. `REPORTED_LIMIT` makes the worker see it, and
`kill_at_limit` enforces it as the kernel would.
"""

import contextlib
import threading
from collections.abc import Iterator
from pathlib import Path

import psutil

MIB = 2**20
REPORTED_LIMIT = """
import os, sys
is_supervisor = "-c" in sys.orig_argv and any(each.endswith(":app") for each in sys.orig_argv)
if is_supervisor and sys.platform == "linux":
    import ctypes

    # Adopt orphans as PID 1 of a container does. Otherwise, a fork server escapes the limit when its parent exits.
    PR_SET_CHILD_SUBREAPER = 36
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
if "CGROUP_DIR" in os.environ:
    from pathlib import Path
    from echomq.features.task_processes import machine

    machine.list_cgroups = lambda *_: [Path(os.environ["CGROUP_DIR"])]
"""
"""The text of a `sitecustomize.py`. The variable `CGROUP_DIR` names the result of `create_cgroup`."""

_CHECK_INTERVAL_S = 0.02


def create_cgroup(root: Path, limit_bytes: int) -> str:
    """Return a folder like that of a control group which shows its limit but not its use, as on Heroku."""
    (directory := root / "cgroup").mkdir(exist_ok=True)
    (directory / "memory.limit_in_bytes").write_text(f"{limit_bytes}\n")
    return str(directory)


def total_memory(pid: int) -> int:
    """Return the bytes of a command and all its descendants, with shared pages counted once."""
    return sum(_measure(pid).values())


class MemoryLimit:
    """What has happened under `kill_at_limit`.

    Attributes:
        killed: The pids of the killed processes.
        peak_bytes: The most that the command has been seen to use.
    """

    def __init__(self) -> None:
        self.killed: list[int] = []
        self.peak_bytes = 0


@contextlib.contextmanager
def kill_at_limit(pid: int, limit_bytes: int) -> Iterator[MemoryLimit]:
    """Kill the largest descendant of a command whenever the command and its descendants together exceed the limit."""
    limit, is_done = MemoryLimit(), threading.Event()

    def enforce() -> None:
        while not is_done.wait(_CHECK_INTERVAL_S):
            sizes = {process: size for process, size in _measure(pid).items() if process.pid not in limit.killed}
            limit.peak_bytes = max(limit.peak_bytes, sum(sizes.values()))
            if sum(sizes.values()) > limit_bytes:
                largest = max((process for process in sizes if process.pid != pid), key=sizes.__getitem__)
                limit.killed.append(largest.pid)
                with contextlib.suppress(psutil.NoSuchProcess):
                    largest.kill()

    thread = threading.Thread(target=enforce, name="memory-limit")
    thread.start()
    try:
        yield limit
    finally:
        is_done.set()
        thread.join()


def _measure(pid: int) -> dict[psutil.Process, int]:
    sizes = {}
    with contextlib.suppress(psutil.Error):
        command = psutil.Process(pid)
        for process in (command, *command.children(recursive=True)):
            with contextlib.suppress(psutil.Error):
                sizes[process] = process.memory_full_info().pss
    return sizes
