"""Measure how long after a promotion each part of an application resumes, with default settings.

    python bench/failover.py [--json] [--rounds N]

The clock starts when the replica reports that it has become the primary, which is before the sentinels or the other
cluster nodes know. The results are the worst of all rounds, in seconds:

- enqueue: an enqueue that began when the primary failed returns.
- result: a caller that has been waiting since before the failure gets the result of a job that was running then.
- new_job: a worker that was idle completes a job, and its caller gets the result.
"""

import argparse
import asyncio
import json
import logging
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from echomq import EchoMQ
from echomq.protocol.keys import QueueKeys
from tests.support.topologies import Deployment, cluster_deployment, sentinel_deployment, wait_until

TASKS = """
import pathlib, time
from echomq import EchoMQ

app = EchoMQ()

@app.task(name="noop")
def noop() -> None: ...

@app.task(name="hold")
def hold() -> None:
    pathlib.Path("started").touch()
    while not pathlib.Path("promoted").exists():
        time.sleep(0.01)
"""
# Varied, so that a promotion does not always fall at the same point between two client timeouts.
FAILURE_TIMEOUTS_MS = (1000, 3000, 6000)
TOPOLOGIES: dict[str, Callable[[int], object]] = {
    "sentinel": lambda timeout_ms: sentinel_deployment(failure_timeout_ms=timeout_ms),
    "cluster": lambda timeout_ms: cluster_deployment(replicas=1, failure_timeout_ms=timeout_ms),
}


def main() -> None:
    """Print one line for each topology and kind of failure."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--json", action="store_true", help="print the results as one JSON object at the end")
    parser.add_argument("--rounds", type=int, default=len(FAILURE_TIMEOUTS_MS))
    options = parser.parse_args()
    logging.getLogger("echomq").setLevel(logging.ERROR)  # Retry warnings are expected.
    results: dict[str, dict[str, float]] = {}
    for topology, start in TOPOLOGIES.items():
        for fault in ("kill", "freeze"):
            rounds = []
            for number in range(options.rounds):
                with (
                    start(FAILURE_TIMEOUTS_MS[number % len(FAILURE_TIMEOUTS_MS)]) as deployment,
                    _worker(deployment.url) as directory,
                ):
                    rounds.append(asyncio.run(_measure(deployment, directory, fault)))
            worst = results[f"{topology}_{fault}"] = {name: max(each[name] for each in rounds) for name in rounds[0]}
            print(
                f"{topology:9}{fault:7}", "  ".join(f"{name} {delay:.2f}" for name, delay in worst.items()), flush=True
            )
    if options.json:
        print(json.dumps(results))


@contextmanager
def _worker(url: str) -> Iterator[Path]:
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (directory / "tasks.py").write_text(TASKS)
        command = [sys.executable, "-m", "echomq", "worker", "tasks:app"]
        environ, quiet = {**os.environ, "ECHOMQ_URL": url}, subprocess.DEVNULL
        process = stack.enter_context(subprocess.Popen(command, cwd=directory, env=environ, stdout=quiet, stderr=quiet))
        stack.callback(process.kill)
        yield directory


async def _measure(deployment: Deployment, directory: Path, fault: str) -> dict[str, float]:
    async with EchoMQ(deployment.url) as app:
        noop, held = app.task_by_name("noop"), await app.task_by_name("hold").aenqueue()
        await asyncio.to_thread(wait_until, (directory / "started").exists, "the job to start")
        await asyncio.to_thread(lambda: noop.enqueue().result(60))
        timings = {"aresult": _time(held.aresult(60)), "result": _time(asyncio.to_thread(held.result, 60))}
        await asyncio.sleep(0.5)  # Let both waiters subscribe.
        deployment.wait_for_replication()
        primary = deployment.owner(QueueKeys("default").base)
        (replica,) = deployment.replicas_of(primary)

        primary.freeze() if fault == "freeze" else primary.kill()
        enqueuing = asyncio.ensure_future(noop.aenqueue())
        timings |= {"aenqueue": _time(enqueuing), "enqueue": _time(asyncio.to_thread(noop.enqueue))}
        await asyncio.to_thread(wait_until, lambda: replica.is_primary, "the promotion")
        promoted_at = time.monotonic()
        (directory / "promoted").touch()
        timings["new_job"] = _time((await enqueuing).aresult(60))
        return {name: round(await finished - promoted_at, 2) for name, finished in timings.items()}


def _time(operation: Awaitable[object]) -> "asyncio.Future[float]":
    """Start an operation and return a future for the time at which it finishes."""

    async def wait() -> float:
        await operation
        return time.monotonic()

    return asyncio.ensure_future(wait())


if __name__ == "__main__":
    main()
