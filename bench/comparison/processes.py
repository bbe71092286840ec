"""The servers and workers that a benchmark starts, and what can be read from them."""

import mmap
import os
import platform
import re
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil
from redis import Redis

from tests.support.servers import server_binary

BENCH = Path(__file__).resolve().parent.parent
POLL_S = 0.004

Sample = dict[str, float]


class MeasurementError(Exception):
    """A worker or producer failed, or did not finish in time."""


@dataclass(frozen=True)
class Server:
    """A running server."""

    client: Redis
    url: str
    directory: Path

    def cpu_s(self) -> float:
        """Return the CPU time so far."""
        return self.counters()["server_us"] / 1e6

    def counters(self) -> Sample:
        """Return the totals so far. Commands include those in scripts."""
        info = self.client.info("cpu", "stats", "replication")
        client_output = info["total_net_output_bytes"] - info["total_net_repl_output_bytes"]
        return {
            "server_us": (info["used_cpu_sys"] + info["used_cpu_user"]) * 1e6,
            "commands": info["total_commands_processed"],
            "client_bytes": info["total_net_input_bytes"] + client_output,
            "replication_bytes": info["master_repl_offset"],
        }


@dataclass(frozen=True)
class Worker:
    """A running worker command."""

    process: psutil.Popen
    log: Path

    def tree(self) -> list[psutil.Process]:
        """Return all of its processes."""
        return [self.process, *self.process.children(recursive=True)]

    def cpu_s(self) -> float:
        """Return the CPU time so far, in whole clock ticks."""
        total = 0.0
        for process in self.tree():
            with suppress(psutil.NoSuchProcess):
                total += sum(process.cpu_times()[:4])  # Includes children that have exited.
        return total

    def memory_bytes(self) -> int:
        """Return the proportional set size."""
        return sum(process.memory_full_info().pss for process in self.tree())

    def anonymous_bytes(self) -> int:
        """Leave out mapped files, which the system can drop, and which other programs share."""
        text = "".join(Path(f"/proc/{process.pid}/smaps_rollup").read_text() for process in self.tree())
        return 1024 * sum(map(int, re.findall(r"Pss_Anon:\s+(\d+)", text)))

    def error(self, problem: str) -> MeasurementError:
        """Return an error with the end of the log."""
        return MeasurementError(f"the worker {problem}\n{self.log.read_text(errors='replace')[-1500:]}")

    def is_connected(self) -> bool:
        """Return whether any of its processes has a TCP connection."""
        with suppress(psutil.NoSuchProcess):
            return any(each.raddr for process in self.tree() for each in process.net_connections("tcp"))
        return False

    def wait_for(self, condition: Callable[[], object], goal: str, timeout: float, poll_s: float = POLL_S) -> None:
        """Poll a condition, and raise if the worker exits or `timeout` seconds pass."""
        deadline = time.monotonic() + timeout
        while not condition():
            has_exited = self.process.poll() is not None
            if has_exited or time.monotonic() > deadline:
                raise self.error("exited" if has_exited else f"did not {goal} in {timeout:g} s")
            time.sleep(poll_s)


@contextmanager
def run_worker(command: list[str], environ: Mapping[str, str], log: Path) -> Iterator[Worker]:
    """Run a command with its output going to a file, and kill all of its processes afterwards."""
    with log.open("wb") as file:
        process = psutil.Popen(
            command, cwd=BENCH, env=environ, stdin=subprocess.DEVNULL, stdout=file, stderr=file, process_group=0
        )
    worker = Worker(process, log)
    try:
        yield worker
    finally:
        with suppress(psutil.NoSuchProcess):
            process.suspend()  # Keeps a supervisor from replacing its children.
            for member in reversed(worker.tree()):
                with suppress(psutil.NoSuchProcess):
                    member.kill()
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)  # Reaches the children of a worker that has crashed.
        process.wait()


def create_times(path: Path, jobs: int) -> memoryview:
    """Create the file in which each job records when it ran. See `peers.workload`."""
    path.unlink(missing_ok=True)
    path.write_bytes(bytes(8 * jobs))
    with path.open("r+b") as file:
        return memoryview(mmap.mmap(file.fileno(), 0)).cast("q")


def describe_machine() -> dict[str, str]:
    """Return the CPU, the operating system and the version of the server."""
    cpuinfo = Path("/proc/cpuinfo")
    model = re.search(r"model name\s*: (.*)", cpuinfo.read_text()) if cpuinfo.exists() else None
    banner = subprocess.check_output([server_binary(), "-v"], text=True)
    server, version = re.findall(r"(\w+) server v=(\S+)", banner)[0]
    return {
        "cpu": f"{os.cpu_count()} cores ({model[1] if model else platform.machine()})",
        "system": platform.system(),
        "server": f"{server} {version}",
    }
