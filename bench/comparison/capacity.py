"""Calculate the capacity plan of docs/reference/capacity.md from the `capacity` scenario."""

from comparison.markdown import table
from comparison.results import Results, Row

# The example's assumptions, which the page also states.
PEAK_RATE = 23_000
SERVER_LOAD = 0.55
WORKER_LOAD = 0.5
TASK_MS = 100
TASK_CPU_MS = 2
SHARD_COUNTS = (3, 4, 6, 12, 24, 48, 96, 192)  # These divide evenly; see docs/reference/sharding.md.
# Measured by bench/capacity.py.
JOB_BYTES = 520
RESULT_BYTES = 170
# The example of a plan that charges per command. Its jobs are too rare to share acknowledgements.
DAILY_JOBS = 100_000
WORKERS = 2
UNDELAYED_FACTOR = 1.5  # Rounded up from the `steady-200` scenario with and without ECHOMQ_BATCH_WINDOW=0.


def capacity_blocks(results: Results) -> dict[str, str]:
    """Return the generated blocks of the plan by name."""
    flat, lanes, module = results.rows("capacity")
    rows = {"Lua": flat, "Lua, 100 lanes": lanes, "Native module, 100 lanes": module}
    units = {"server_us": "ms", "worker_us": "ms", "client_bytes": "kB", "replication_bytes": "kB"}
    cells = (
        (name, f"{row['commands']:.0f}", *(f"{_thousands(row, key):.2f} {unit}" for key, unit in units.items()))
        for name, row in rows.items()
    )
    headings = ("Per job", "Commands", "Server CPU", "Worker CPU", "Client traffic", "Replication")
    costs = table(headings, cells, is_numeric=True)
    rate = round(0.5e6 / flat["server_us"], -2)
    return {
        "capacity-costs": (
            f"{costs}\n\nA primary runs all commands on one core. At half load, that is about {rate:,.0f} jobs per "
            f"second with Lua, or {rate * 86_400 / 1e6:,.0f} million a day."
        ),
        "capacity-metered": _metered(flat, results.rows("idle", queue="echomq")[0]),
        "capacity-example": _example(lanes, module),
    }


def _metered(job: Row, idle: Row) -> str:
    per_job, per_worker = round(job["commands"] * UNDELAYED_FACTOR), round(idle["monthly_millions"])
    for_jobs, for_workers = round(DAILY_JOBS * 30 * per_job / 1e6), WORKERS * per_worker
    steps = (
        (
            f"{DAILY_JOBS:,} jobs a day",
            f"{DAILY_JOBS:,} × 30 × {per_job} ({job['commands']:.0f} × {UNDELAYED_FACTOR})",
            f"{for_jobs}",
        ),
        (f"{WORKERS} worker processes", f"{WORKERS} × {per_worker} million", f"{for_workers}"),
        ("Total", "", f"{for_jobs + for_workers}"),
    )
    return table(("Example", "Calculation", "Million commands in 30 days"), steps, is_numeric=True)


def _example(lua: Row, module: Row) -> str:
    server_ms, worker_ms = _thousands(lua, "server_us"), _thousands(lua, "worker_us")
    client_kb, replication_kb = _thousands(lua, "client_bytes"), _thousands(lua, "replication_bytes")
    server_cores = round(PEAK_RATE * server_ms / 1000, 1)
    primaries = _primaries(server_cores)
    backlog_gb, results_gb = round(PEAK_RATE * 3600 * JOB_BYTES / 1e9), round(PEAK_RATE * 600 * RESULT_BYTES / 1e9, 1)
    worker_cores = round(PEAK_RATE * (TASK_CPU_MS + worker_ms) / 1000)
    processes = round(worker_cores / WORKER_LOAD)
    peak = f"{PEAK_RATE:,}"
    steps = (
        ("Peak rate", "2 × 1,000,000,000 / 86,400 s", f"{peak} jobs/s"),
        ("Server CPU", f"{peak} × {server_ms} ms", f"{server_cores} cores"),
        ("Primaries", f"{server_cores} / {SERVER_LOAD}, rounded up to a shard count", f"{primaries}"),
        ("Backlog", f"{peak} × 3,600 s × {JOB_BYTES} bytes", f"{backlog_gb} GB"),
        ("Results", f"{peak} × 600 s × {RESULT_BYTES} bytes", f"{results_gb} GB"),
        (
            "Memory per primary",
            f"2 × ({backlog_gb} + {results_gb}) / {primaries}, doubled for fragmentation and snapshots",
            f"{2 * (backlog_gb + results_gb) / primaries:.1f} GB",
        ),
        ("Client traffic", f"{peak} × {client_kb} kB", f"{PEAK_RATE * client_kb / 1000:.0f} MB/s"),
        ("Replication traffic", f"{peak} × {replication_kb} kB", f"{PEAK_RATE * replication_kb / 1000:.0f} MB/s"),
        ("Worker CPU", f"{peak} × ({TASK_CPU_MS} + {worker_ms}) ms", f"{worker_cores} cores"),
        ("Worker processes", f"{worker_cores} / {WORKER_LOAD}", f"{processes}"),
        (
            "Slots per process",
            f"{peak} × {TASK_MS} ms / {WORKER_LOAD} / {processes}",
            f"{PEAK_RATE * TASK_MS / 1000 / WORKER_LOAD / processes:.0f}",
        ),
        (
            "Worker connections per primary",
            f"{processes} × (3 + 1 + 3 / {primaries})",
            f"{processes * (4 + 3 / primaries):.0f}",
        ),
    )
    changes = {
        "Run your own servers with the native module": PEAK_RATE * module["server_us"] / 1e6,
        "Handle ten items per job": server_cores / 10,
    }
    savings = ((change, f"{cores:.1f} cores", f"{_primaries(cores)}") for change, cores in changes.items())
    return (
        f"{table(('Quantity', 'Calculation', 'Result'), steps)}\n\n"
        f"That is {primaries} primaries with a replica each, "
        f'[`shards={{"jobs": {primaries}}}`](sharding.md), and '
        f"{processes} worker processes with a core each.\n"
        "`--concurrency` is the total for a worker, so multiply the slots by its number of processes.\n"
        "Server CPU decides the size of this cluster, and you can reduce it:\n\n"
        f"{table(('Change', 'Server CPU', 'Primaries'), savings, is_numeric=True)}"
    )


def _primaries(cores: float) -> int:
    return min(count for count in SHARD_COUNTS if count >= cores / SERVER_LOAD)


def _thousands(row: Row, metric: str) -> float:
    """Return microseconds as milliseconds, or bytes as kilobytes."""
    return round(row[metric] / 1000, 2)
