"""Asks how fast one worker process is, beside other job queues on the same server in the same run.

One private server with the module. echomq with the module, echomq by scripts alone, and each peer take turns: jobs of
64 bytes are enqueued in bulk by the fastest way that there is, one worker process drains them with handlers that do
nothing, some are enqueued one by one, and lone jobs find an idle worker. Each has the settings that serve it best:
peers/*.py. Rounds alternate, medians count. The server's processor time is that of a job's whole life, enqueued in bulk
and drained. A bare list of the server takes its turns too: it is no queue, and tells what this machine gives. Run:

    python bench/worker.py [--json] [--rounds N] [--jobs N] [--memory] [--peers DIRECTORY | --no-peers]

Peers are installed from requirements-peers.txt, and BullMQ by npm, into that directory at the first run; one that
cannot be is reported as missing. `--memory` also compares the memory of a worker after 10 thousand jobs and after a
million. `--json` prints the figures as one JSON object, the last line.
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
PEER_JOBS = 10  # a peer gets a tenth of the jobs, since it takes ten times as long
SINGLE_JOBS = 5_000
LONE_JOBS = 200

Figures = dict[str, float]


def main() -> None:
    """Run the rounds and print the medians."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--json", action="store_true", help="print the figures as one JSON object at the end")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--jobs", type=int, default=100_000)
    parser.add_argument("--memory", action="store_true", help="drain a million jobs, and compare the memory")
    parser.add_argument("--peers", type=Path, default=Path(__file__).parent / ".peers", help="where they are installed")
    parser.add_argument("--no-peers", action="store_true", help="measure echomq alone")
    options = parser.parse_args()
    module = built_module()
    if module is None:
        sys.exit("there is no C compiler here: the module cannot be built")
    contenders = [BARE, own("module"), own("lua"), *([] if options.no_peers else peers(options.peers))]
    with valkey_server("--loadmodule", module) as server:
        figures = _race(server, contenders, options.rounds, options.jobs)
        memory = _memory(server) if options.memory else {}
    missing = {contender.name: contender.missing for contender in contenders if contender.missing is not None}
    for name, row in figures.items():
        print(f"{name:14} " + "   ".join(f"{key} {value:,.{_digits(value)}f}" for key, value in row.items()))
    for name, why in missing.items():
        print(f"{name:14} missing: {why}")
    for name, mib in memory.items():
        print(f"{name:14} {mib:.1f}")
    if options.json:
        theirs = {contender.name: figures[contender.name] for contender in contenders if contender.is_peer}
        print(json.dumps(_summary(figures, theirs, missing, memory)))


def _race(server: RealServer, contenders: Iterable[Contender], rounds: int, jobs: int) -> dict[str, Figures]:
    """Return the medians of each that is there, by name."""
    rows: dict[str, list[Figures]] = {}
    for number in range(rounds):
        for contender in contenders:
            if contender.missing is None:
                total = jobs // PEER_JOBS if contender.is_peer else jobs
                rows.setdefault(contender.name, []).append(_measure(server, contender, total))
                print(f"round {number + 1}, {contender.name}: {rows[contender.name][-1]}", file=sys.stderr)
    return {
        name: {key: statistics.median(row[key] for row in of_one) for key in of_one[0]} for name, of_one in rows.items()
    }


def _measure(server: RealServer, contender: Contender, jobs: int) -> Figures:
    """Return what one contender does in one round."""
    server.execute("FLUSHALL")
    before = _server_s(server)
    bulk = _play(server, contender, "bulk", jobs)
    work = _play(server, contender, "work", jobs)
    server_us = (_server_s(server) - before) * 1e6 / jobs
    server.execute("FLUSHALL")
    single = _play(server, contender, "single", SINGLE_JOBS)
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


def _play(server: RealServer, contender: Contender, role: str, jobs: int) -> dict[str, object]:
    return _told(contender, role, contender.start(role, server.url, jobs))


def _idle(server: RealServer, contender: Contender) -> list[float]:
    worker = contender.start("idle", server.url, LONE_JOBS)
    assert worker.stdout is not None
    while (line := worker.stdout.readline()) and line.strip() != "ready":
        pass
    _play(server, contender, "send", LONE_JOBS)
    ms = _told(contender, "idle", worker)["ms"]
    assert isinstance(ms, list)
    return ms


def _told(contender: Contender, role: str, program: "subprocess.Popen[str]") -> dict[str, object]:
    """Return what a program said last."""
    out, complaint = program.communicate(timeout=TIMEOUT_S)
    lines = out.strip().splitlines()
    if program.returncode or not lines:
        sys.exit(f"{contender.name} failed as {role}:\n{complaint[-2000:]}")
    result: dict[str, object] = json.loads(lines[-1])
    return result


def _memory(server: RealServer) -> Figures:
    """Return the MiB of a worker after few and after many jobs, each a process of its own."""
    found: Figures = {}
    for count in (10_000, 1_000_000):
        server.execute("FLUSHALL")
        _play(server, own("module"), "bulk", count)
        found[f"mib_after_{count}"] = _number(_play(server, own("module"), "work", count), "mib")
    return found


def _summary(
    figures: dict[str, Figures], others: dict[str, Figures], missing: dict[str, str], memory: Figures
) -> dict[str, object]:
    """Return the figures as the last line says them: rates a second, ratios to the fastest peer."""
    module, lua = figures["echomq module"], figures["echomq lua"]
    python = [row for name, row in others.items() if name != "bullmq"]
    summary: dict[str, object] = {
        "drain_module": module["drain"],
        "drain_lua": lua["drain"],
        **{key: module[key] for key in ("bulk", "single", "idle_p50_ms", "idle_p99_ms", "server_cpu_us")},
        "server_cpu_lua_us": lua["server_cpu_us"],
        "worker_cpu_us": module["worker_cpu_us"],
        **memory,
        "bare_list": figures[BARE.name],
        "peers": {**others, **{name: {"missing": why} for name, why in missing.items()}},
        "ratio_python": _ratio(module, python, "drain"),
        "ratio_python_lua": _ratio(lua, python, "drain"),
        "ratio_bulk": _ratio(module, others.values(), "bulk"),
        "ratio_single": _ratio(module, others.values(), "single"),
        "ratio_node": _ratio(module, [others["bullmq"]] if "bullmq" in others else [], "drain"),
    }
    rounded: dict[str, object] = json.loads(json.dumps(summary), parse_float=lambda text: round(float(text), 3))
    return rounded


def _ratio(ours: Figures, theirs: Iterable[Figures], key: str) -> float | None:
    """Return how many times the fastest of them we are; None when there is nobody."""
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
