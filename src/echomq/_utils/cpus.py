"""How many CPUs a process can keep busy, which in a container is fewer than the machine has."""

import contextlib
import math
import os
from collections.abc import Iterator
from pathlib import Path, PurePosixPath


def available_cpus(root: Path = Path("/")) -> int:
    """Return the number of CPUs that the affinity mask and the quotas allow, rounded up. Tests replace `root`."""
    count = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    for directory in _list_cgroups(root):
        for names in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):  # Versions 2 and 1.
            with contextlib.suppress(OSError, ValueError):  # Without a limit, the quota is "max" or -1.
                quota, period = (int(word) for name in names for word in (directory / name).read_text().split())
                if quota > 0:
                    count = min(count, math.ceil(quota / period))
    return count


def _list_cgroups(root: Path) -> Iterator[Path]:
    """Yield this process's control groups and their ancestors. A container may have its own group at the top."""
    with contextlib.suppress(OSError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            if not controllers or "cpu" in controllers.split(","):
                group = PurePosixPath(path.lstrip("/"))
                for ancestor in (group, *group.parents):
                    yield root / "sys/fs/cgroup" / ("cpu" if controllers else "") / ancestor
