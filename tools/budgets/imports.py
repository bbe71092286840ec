"""Counts the modules of echomq that real processes import, which decides how long they take to start."""

import os
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterable
from pathlib import Path

from tests.support.servers import valkey_server
from tools.budgets.measure import Breakdown

IMPORTS_SCENARIO = "imports"
TIMEOUT_S = 120
FIRST_JOB = "first-job"

# Every interpreter imports this module when it starts. Audit hooks and `-X importtime` miss `importlib.import_module`.
SITECUSTOMIZE = """
import os, sys

def record(event):
    with open(os.path.join(os.path.dirname(__file__), "events"), "a") as file:
        file.write(f"{os.getpid()} {event}\\n")

class Recorder:
    def find_spec(self, name, path=None, target=None):
        if name.partition(".")[0] == "echomq":
            record(name)

sys.meta_path.insert(0, Recorder())
"""
TASKS = f"""
from echomq import EchoMQ
from sitecustomize import record

app = EchoMQ()

@app.task(executor="thread")
def ping() -> None:
    record({FIRST_JOB!r})
"""


def measure_imports() -> Breakdown:
    """Return the number of imports, by process and then by module."""
    command = str(Path(sys.executable).with_name("echomq"))
    with tempfile.TemporaryDirectory() as name, valkey_server() as server:
        directory = Path(name)
        (directory / "sitecustomize.py").write_text(SITECUSTOMIZE)
        (directory / "tasks.py").write_text(TASKS)
        version = _record(directory, server.url, command, "--version")
        producer = _record(directory, server.url, sys.executable, "-c", "import tasks; tasks.ping.enqueue()")
        events = _record(directory, server.url, command, "worker", "tasks:app", "--burst")
        (directory / "tasks.py").write_text(TASKS.replace('(executor="thread")', ""))
        _record(directory, server.url, sys.executable, "-c", "import tasks; tasks.ping.enqueue()")
        default = [event for _, event in _record(directory, server.url, command, "worker", "tasks:app", "--burst")]
    job_at = [event for _, event in events].index(FIRST_JOB)
    worker_pid = events[job_at][0]
    return {
        "version": _count(module for _, module in version),
        "producer": _count(module for _, module in producer),
        "supervisor": _count(module for pid, module in events[:job_at] if pid != worker_pid),
        "worker": _count(module for pid, module in events[:job_at] if pid == worker_pid),
        "all_processes": _count(default[: default.index(FIRST_JOB)]),
    }


def _record(directory: Path, url: str, *command: str) -> list[list[str]]:
    """Run a command, and return the process id and the name of each event."""
    log = directory / "events"
    log.write_text("")
    environ = {name: value for name, value in os.environ.items() if not name.startswith("ECHOMQ_")}
    path = os.pathsep.join(filter(None, [str(directory), environ.get("PYTHONPATH")]))
    environ |= {"ECHOMQ_URL": url, "PYTHONPATH": path}
    done = subprocess.run(
        command, cwd=directory, env=environ, capture_output=True, text=True, check=False, timeout=TIMEOUT_S
    )
    if done.returncode:
        raise RuntimeError(f"`{' '.join(command)}` exited with status {done.returncode}:\n{done.stderr}")
    return [line.split() for line in log.read_text().splitlines()]


def _count(modules: Iterable[str]) -> dict[str, float]:
    return dict(Counter(sorted(modules)))
