"""Measure the resources that one job takes, for the capacity plan in docs/how-to/deployment.md.

    python bench/capacity.py [--json] [--rounds N] [--jobs N]

Runs a `def` task that does nothing in `echomq worker` with default settings, against a primary on loopback TCP that has
an append-only file and one replica. Reports the medians of CPU time and bytes, which vary less than throughput does.

    backlog    Jobs are enqueued with `enqueue_many`, and the worker fetches and acknowledges them in batches.
    unbatched  Jobs are enqueued, fetched and acknowledged one at a time, as with tasks that take a while.
    lanes      Like unbatched, with the jobs spread over 1,000 lanes.
    quiet      Like unbatched, but about 200 jobs per second, each of which wakes an idle worker and server.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import psutil

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from echomq import EchoMQ, HistoryOptions  # noqa: E402
from tests.support.servers import RealServer, built_module, valkey_server  # noqa: E402
from tests.support.topologies import wait_until  # noqa: E402

SUBJECT = "Your order has shipped and will arrive on Tuesday"
PAUSE_S = 0.004  # Longer than the worker's batch window.
LANES = 1000
MEMORY_JOBS = 20_000


def notify(user_id: int, subject: str) -> None:
    """Store no result."""


def quote(user_id: int, subject: str) -> int:
    """Store a small result."""
    return user_id


def create_app(url: str | None = None) -> EchoMQ:
    """Return the application that the producer and the worker use."""
    app = EchoMQ(url, history=os.environ.get("BENCH_HISTORY") != "0")
    app.task(name="shop.tasks.notify")(notify)
    app.task(name="shop.tasks.quote")(quote)
    return app


app = create_app()


def main() -> None:
    """Print the cost per job in each scenario, and the memory per stored job."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--json", action="store_true", help="print the results as one JSON object at the end")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--jobs", type=int, default=1000, help="jobs per round; a backlog has five times as many")
    options = parser.parse_args()
    module = built_module()
    with ExitStack() as stack:
        setups = {"lua": (), **({"module": ("--loadmodule", module)} if module else {})}
        servers = {name: stack.enter_context(_replicated_server(*arguments)) for name, arguments in setups.items()}
        results = {}
        for case in ("backlog", "unbatched", "lanes", "quiet"):
            count = {"backlog": 5 * options.jobs, "quiet": options.jobs // 4}.get(case, options.jobs)
            results |= _measure_costs(servers, case, count, options.rounds)
    results["memory"] = _measure_memory()
    for name, values in results.items():
        print(f"{name:20}", "  ".join(f"{key} {value:,.0f}" for key, value in values.items()))
    if options.json:
        print(json.dumps(results))


@contextmanager
def _replicated_server(*arguments: str) -> Iterator[RealServer]:
    with (
        valkey_server(*arguments, "--repl-diskless-sync-delay", "0", tcp=True, persistent=True) as server,
        valkey_server("--replicaof", "127.0.0.1", str(server.port), tcp=True),
    ):
        wait_until(lambda: b"state=online" in server.execute("INFO", "replication"), "the replica")
        yield server


def _measure_costs(servers: dict[str, RealServer], case: str, count: int, rounds: int) -> dict[str, dict[str, float]]:
    """Return the cost per job on each server. The servers alternate, so that other load affects them alike."""
    # A single slot prevents the batching that instant tasks would otherwise get.
    arguments = ("--concurrency", "1", "--max-prefetch", "0") if case in ("unbatched", "lanes") else ()
    costs: dict[str, list[dict[str, float]]] = {name: [] for name in servers}
    with ExitStack() as stack:
        producers = {name: stack.enter_context(create_app(server.tcp_url)) for name, server in servers.items()}
        workers = {name: stack.enter_context(_worker(server, *arguments)) for name, server in servers.items()}
        for producer in producers.values():
            _run(producer, case, HistoryOptions().max_jobs if case == "backlog" else 100)  # Fills the history.
        for name in [*servers] * rounds:
            before = _counters(servers[name], workers[name])
            _run(producers[name], case, count)
            after = _counters(servers[name], workers[name])
            costs[name].append({key: (after[key] - before[key]) / count for key in after})
    return {
        f"{name} {case}": {key: statistics.median(row[key] for row in rows) for key in rows[0]}
        for name, rows in costs.items()
    }


def _measure_memory() -> dict[str, float]:
    """Return the server's bytes per job in each state."""
    items = [(number, SUBJECT) for number in range(MEMORY_JOBS)]
    sizes: dict[str, float] = {}
    with valkey_server(tcp=True) as server, create_app(server.tcp_url) as producer:
        notify_task, quote_task = (producer.registry.get(f"shop.tasks.{name}") for name in ("notify", "quote"))
        sizes["payload"] = len(notify_task.message(*items[-1]).payload())

        @contextmanager
        def measure(name: str, count: int) -> Iterator[None]:
            before = _memory(server)
            yield
            sizes[name] = (_memory(server) - before) / count

        with measure("waiting", MEMORY_JOBS):
            notify_task.enqueue_many(items)
        with measure("waiting_in_own_lane", MEMORY_JOBS):
            notify_task.enqueue_many([notify_task.options(lane=item[0]).message(*item) for item in items])
        # The default history keeps all of these jobs.
        few = items[:5000]
        for name, task in {"receipt": notify_task, "result": quote_task, "history": notify_task}.items():
            server.execute("FLUSHALL")
            task.enqueue_many(few)
            with _worker(server, "--burst", BENCH_HISTORY="1" if name == "history" else "0") as worker:
                worker.wait()
            with measure(name, -len(few)):
                server.execute("FLUSHALL", "SYNC")
        sizes["history"] -= sizes["receipt"]
    return sizes


def _run(producer: EchoMQ, case: str, count: int) -> None:
    jobs, task = producer.jobs("default"), producer.registry.get("shop.tasks.notify")
    expected = jobs.metrics("completed").count + count
    if case == "backlog":
        task.enqueue_many([(number, SUBJECT) for number in range(count)])
    else:
        for number in range(count):
            (task.options(lane=number % LANES) if case == "lanes" else task).enqueue(number, SUBJECT)
            if case == "quiet":
                time.sleep(PAUSE_S)
    while jobs.metrics("completed").count < expected:
        time.sleep(0.1)


@contextmanager
def _worker(server: RealServer, *arguments: str, **environ: str) -> Iterator[psutil.Popen]:
    command = [sys.executable, "-m", "echomq", "worker", "bench.capacity:app", *arguments]
    env = {**os.environ, "ECHOMQ_URL": server.tcp_url, **environ}
    with psutil.Popen(command, cwd=ROOT, env=env, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as worker:
        try:
            yield worker
        finally:
            if worker.poll() is None:
                worker.terminate()


def _info(server: RealServer) -> dict[str, str]:
    text = server.execute("INFO", "cpu", "stats", "replication", "memory").decode()
    return dict(line.split(":", 1) for line in text.split("\r\n") if ":" in line)


def _memory(server: RealServer) -> int:
    info = _info(server)
    return int(info["used_memory"]) - int(info["mem_clients_normal"])


def _counters(server: RealServer, worker: psutil.Process) -> dict[str, float]:
    info = _info(server)
    client_output = int(info["total_net_output_bytes"]) - int(info["total_net_repl_output_bytes"])
    return {
        "server_us": (float(info["used_cpu_sys"]) + float(info["used_cpu_user"])) * 1e6,
        "worker_us": sum(sum(process.cpu_times()[:2]) for process in (worker, *worker.children())) * 1e6,
        "producer_us": time.process_time() * 1e6,
        "client_bytes": int(info["total_net_input_bytes"]) + client_output,
        "replication_bytes": int(info["master_repl_offset"]),
    }


if __name__ == "__main__":
    main()
