"""Compare one echomq worker process with other job queues on the same server.

    python bench/worker.py [--json] [--rounds N] [--jobs N] [--memory] [--peers DIRECTORY | --no-peers]

For each queue, this measures bulk enqueue, draining no-op jobs, sequential enqueue and idle latency, and reports the
median of alternating rounds. Every queue is tuned (see peers/), except `echomq defaults`, which runs a sync task with
default options and no native module. `bare list` is a baseline without any queue logic.

The first run installs the queues of requirements-peers.txt and BullMQ. `--memory` also compares the worker's memory
after 10,000 and 1,000,000 jobs.
"""

import argparse
import json
import math
import statistics
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from peers.contenders import BARE, Contender, own, peers

from tests.support.servers import RealServer, built_module, valkey_server

TIMEOUT_S = 300
PEER_JOBS_DIVISOR = 10  # other queues get fewer jobs to keep the run short
SINGLE_JOBS = 5_000
LATENCY_JOBS = 200

Results = dict[str, float]


def main() -> None:
    """Run the rounds and print the medians."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--json", action="store_true", help="print the results as one JSON object at the end")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--jobs", type=int, default=100_000)
    parser.add_argument("--memory", action="store_true", help="drain a million jobs, and compare the memory")
    parser.add_argument("--peers", type=Path, default=Path(__file__).parent / ".peers", help="where they are installed")
    parser.add_argument("--no-peers", action="store_true", help="measure echomq alone")
    options = parser.parse_args()
    module = built_module()
    if module is None:
        sys.exit("building the native module requires a C compiler")
    contenders = [BARE, *map(own, ("module", "lua", "defaults")), *([] if options.no_peers else peers(options.peers))]
    with valkey_server("--loadmodule", module) as server:
        results = _run_rounds(server, contenders, options.rounds, options.jobs)
        memory = _memory(server) if options.memory else {}
    missing = {contender.name: contender.missing for contender in contenders if contender.missing is not None}
    for name, row in results.items():
        print(f"{name:14} " + "   ".join(f"{key} {value:,.{_digits(value)}f}" for key, value in row.items()))
    for name, reason in missing.items():
        print(f"{name:14} missing: {reason}")
    for name, mib in memory.items():
        print(f"{name:14} {mib:.1f}")
    if options.json:
        theirs = {contender.name: results[contender.name] for contender in contenders if contender.is_peer}
        print(json.dumps(_summary(results, theirs, missing, memory)))


def _run_rounds(server: RealServer, contenders: Iterable[Contender], rounds: int, jobs: int) -> dict[str, Results]:
    """Return the median results of each available queue by name."""
    rows: dict[str, list[Results]] = {}
    for number in range(rounds):
        for contender in contenders:
            if contender.missing is None:
                total = jobs // PEER_JOBS_DIVISOR if contender.is_peer else jobs
                rows.setdefault(contender.name, []).append(_measure(server, contender, total))
                print(f"round {number + 1}, {contender.name}: {rows[contender.name][-1]}", file=sys.stderr)
    return {
        name: {key: statistics.median(row[key] for row in samples) for key in samples[0]}
        for name, samples in rows.items()
    }


def _measure(server: RealServer, contender: Contender, jobs: int) -> Results:
    """Measure one queue for one round."""
    server.execute("FLUSHALL")
    before = _server_s(server)
    bulk = _run_role(server, contender, "bulk", jobs)
    work = _run_role(server, contender, "work", jobs)
    server_us = (_server_s(server) - before) * 1e6 / jobs
    server.execute("FLUSHALL")
    single = _run_role(server, contender, "single", SINGLE_JOBS)
    server.execute("FLUSHALL")
    ms = sorted(_idle(server, contender))
    return {
        "drain": jobs / _seconds(work),
        "bulk": jobs / _seconds(bulk),
        "single": SINGLE_JOBS / _seconds(single),
        "idle_p50_ms": _percentile(ms, 50),
        "idle_p99_ms": _percentile(ms, 99),
        "server_cpu_us": server_us,
        **({"worker_cpu_us": _number(work, "us")} if "us" in work else {}),
    }


def _run_role(server: RealServer, contender: Contender, role: str, jobs: int) -> dict[str, object]:
    return _read_result(contender, role, contender.start(role, server.url, jobs))


def _idle(server: RealServer, contender: Contender) -> list[float]:
    worker = contender.start("idle", server.url, LATENCY_JOBS)
    assert worker.stdout is not None
    while (line := worker.stdout.readline()) and line.strip() != "ready":
        pass
    _run_role(server, contender, "send", LATENCY_JOBS)
    ms = _read_result(contender, "idle", worker)["ms"]
    assert isinstance(ms, list)
    return ms


def _read_result(contender: Contender, role: str, process: "subprocess.Popen[str]") -> dict[str, object]:
    """Wait for a benchmark script and parse its last line."""
    out, stderr = process.communicate(timeout=TIMEOUT_S)
    lines = out.strip().splitlines()
    if process.returncode or not lines:
        sys.exit(f"{contender.name} failed as {role}:\n{stderr[-2000:]}")
    result: dict[str, object] = json.loads(lines[-1])
    return result


def _memory(server: RealServer) -> Results:
    """Return a worker's memory in MiB after a short and a long run."""
    found: Results = {}
    for count in (10_000, 1_000_000):
        server.execute("FLUSHALL")
        _run_role(server, own("module"), "bulk", count)
        found[f"mib_after_{count}"] = _number(_run_role(server, own("module"), "work", count), "mib")
    return found


def _summary(
    results: dict[str, Results], others: dict[str, Results], missing: dict[str, str], memory: Results
) -> dict[str, object]:
    """Build the JSON summary: rates per second and ratios to the fastest other queue."""
    module, lua = results["echomq module"], results["echomq lua"]
    python = [row for name, row in others.items() if name != "bullmq"]
    summary: dict[str, object] = {
        "drain_module": module["drain"],
        "drain_lua": lua["drain"],
        "drain_defaults": results["echomq defaults"]["drain"],
        **{key: module[key] for key in ("bulk", "single", "idle_p50_ms", "idle_p99_ms", "server_cpu_us")},
        "server_cpu_lua_us": lua["server_cpu_us"],
        "worker_cpu_us": module["worker_cpu_us"],
        **memory,
        "bare_list": results[BARE.name],
        "peers": {**others, **{name: {"missing": reason} for name, reason in missing.items()}},
        "ratio_python": _ratio(module, python, "drain"),
        "ratio_python_lua": _ratio(lua, python, "drain"),
        "ratio_bulk": _ratio(module, others.values(), "bulk"),
        "ratio_single": _ratio(module, others.values(), "single"),
        "ratio_node": _ratio(module, [others["bullmq"]] if "bullmq" in others else [], "drain"),
    }
    rounded: dict[str, object] = json.loads(json.dumps(summary), parse_float=lambda text: round(float(text), 3))
    return rounded


def _ratio(ours: Results, theirs: Iterable[Results], key: str) -> float | None:
    """Return the ratio to the fastest other queue, or None if there is none."""
    fastest = max((row[key] for row in theirs), default=None)
    return None if fastest is None else ours[key] / fastest


def _percentile(ordered: list[float], percent: int) -> float:
    return ordered[max(0, math.ceil(len(ordered) * percent / 100) - 1)]


def _seconds(result: dict[str, object]) -> float:
    return _number(result, "seconds")


def _number(result: dict[str, object], key: str) -> float:
    value = result[key]
    assert isinstance(value, int | float)
    return value


def _digits(value: float) -> int:
    return 0 if value >= 1000 else 2


def _server_s(server: RealServer) -> float:
    """Return the processor seconds that the server has used."""
    rows = dict(line.split(":", 1) for line in server.execute("INFO", "cpu").decode().split("\r\n") if ":" in line)
    return float(rows["used_cpu_sys"]) + float(rows["used_cpu_user"])


if __name__ == "__main__":
    main()
