"""The results of a comparison: their file format, and the ratios derived from them."""

import json
import statistics
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Self

from comparison.queues import QUEUES
from comparison.scenarios import BACKLOGS, SCENARIOS, Setup


@dataclass
class Row:
    """The samples of one configuration by metric, or the reason why it has none."""

    setup: Setup
    samples: dict[str, list[float]] = field(default_factory=dict)
    error: str | None = None

    def __getitem__(self, metric: str) -> float:
        return statistics.median(self.samples[metric])

    @property
    def is_peer(self) -> bool:
        """Whether this is another job queue."""
        return self.setup.queue not in ("echomq", "bare")


@dataclass
class Results:
    """The rows of each scenario, and what they were measured with."""

    machine: dict[str, str] = field(default_factory=dict)
    versions: dict[str, str] = field(default_factory=dict)
    scenarios: dict[str, list[Row]] = field(default_factory=dict)

    @classmethod
    def load(cls, path: Path) -> Self:
        """Read a file that `save` wrote."""
        data = json.loads(path.read_text("utf-8"))
        results = cls(data["machine"], data["versions"])
        for row in data["rows"]:
            scenario, samples, error = row.pop("scenario"), row.pop("samples"), row.pop("error")
            results.scenarios.setdefault(scenario, []).append(Row(Setup(**row), samples, error))
        return results

    def save(self, path: Path) -> None:
        """Write JSON with one line per row."""
        rows = ",\n".join(
            json.dumps({"scenario": name, **asdict(row.setup), "samples": row.samples, "error": row.error})
            for name in SCENARIOS
            for row in self.scenarios.get(name, ())
        )
        machine, versions = json.dumps(self.machine), json.dumps(self.versions)
        path.write_text(f'{{"machine": {machine},\n"versions": {versions},\n"rows": [\n{rows}\n]}}\n', "utf-8")

    def merge(self, name: str, rows: Iterable[Row]) -> None:
        """Replace the given rows of a scenario, and drop those that it no longer has."""
        by_setup = {row.setup: row for row in (*self.scenarios.get(name, ()), *rows)}
        self.scenarios[name] = [by_setup[setup] for setup in SCENARIOS[name].setups if setup in by_setup]

    def rows(self, name: str, **fields: object) -> list[Row]:
        """Return the successful rows of a scenario whose configuration has the given fields."""
        rows = self.scenarios.get(name, ())
        return [row for row in rows if not row.error and fields.items() <= asdict(row.setup).items()]

    def value(self, name: str, metric: str, queue: str = "echomq", **fields: object) -> float | None:
        """Return the largest value among the matching rows, or None if none was measured."""
        return max((row[metric] for row in self.rows(name, queue=queue, **fields)), default=None)

    def peer_values(self, name: str, metric: str, *, without: str = "") -> list[float]:
        """Return the values of the other job queues."""
        return [row[metric] for row in self.rows(name) if row.is_peer and row.setup.queue != without]


def summarize(results: Results) -> dict[str, Any]:
    """Return echomq's main figures and its ratios to other queues. What was not measured is None."""
    value = results.value

    def best(name: str, metric: str, without: str = "") -> float | None:
        pick = min if metric.endswith(("_ms", "_us")) else max
        return pick(results.peer_values(name, metric, without=without), default=None)

    def server_us(server: str) -> float | None:
        rows = results.rows("async", queue="echomq", server=server)
        return rows[0]["enqueue_server_us"] + rows[0]["server_us"] if rows else None

    def steady(metric: str, server: str = "plain", lanes: int = 0) -> float | None:
        return _ratio(value("steady-200", metric, server=server, lanes=lanes), best("steady-200", metric))

    def worker_vs_dramatiq(name: str) -> float | None:
        return _ratio(value(name, "worker_us", server="plain", lanes=0), value(name, "worker_us", "dramatiq"))

    def net_server_us(name: str, workers: int) -> float | None:
        total, idle = value(name, "server_us", server="plain", lanes=0), value("idle", "server_us", workers=workers)
        return total - idle * workers / SCENARIOS[name].rate if total and idle is not None else None

    module, lua = value("async", "rate", server="module"), value("async", "rate", server="plain")
    python = max(filter(None, (best("async", "rate", "bullmq"), best("sync", "rate"))), default=None)
    own = _figures(results, "echomq", server="module")
    summary = {
        "sync_vs_best": _ratio(value("sync", "rate", server="module"), best("sync", "rate")),
        "async_vs_best": _ratio(module, best("async", "rate")),
        "defaults_vs_dramatiq": _ratio(value("defaults", "rate"), value("defaults", "rate", "dramatiq")),
        "lanes_vs_dramatiq": _ratio(value("lanes", "rate"), value("lanes", "rate", "dramatiq")),
        "latency_vs_best": _ratio(value("latency", "p50_ms", task="async", server="plain"), best("latency", "p50_ms")),
        "memory_vs_dramatiq": _ratio(
            value("memory", "bytes", server="recommended"), value("memory", "bytes", "dramatiq", server="recommended")
        ),
        "process_vs_celery": _ratio(value("process", "rate", settings="default"), value("process", "rate", "celery")),
        "backlog_growth": _ratio(value("backlog", "cpu_us"), value("backlog", "cpu_us", waiting=BACKLOGS[0])),
        "drain_module": module,
        "drain_lua": lua,
        "drain_defaults": value("defaults", "rate"),
        **{key: own[key] for key in ("bulk", "single", "idle_p50_ms", "idle_p99_ms")},
        "server_cpu_us": server_us("module"),
        "server_cpu_lua_us": server_us("plain"),
        "worker_cpu_us": value("async", "worker_us", server="module"),
        "bare_list": _figures(results, "bare"),
        "peers": {name: _figures(results, name) for name in QUEUES if name not in ("echomq", "bare")},
        "ratio_python": _ratio(module, python),
        "ratio_python_lua": _ratio(lua, python),
        "ratio_bulk": _ratio(own["bulk"], best("enqueue", "bulk")),
        "ratio_single": _ratio(own["single"], best("enqueue", "single")),
        "ratio_node": _ratio(module, value("async", "rate", "bullmq")),
        "failures": {
            f"{name}: {label(row.setup)}": row.error
            for name, rows in results.scenarios.items()
            for row in rows
            if row.error
        },
        "idle_server_us": value("idle", "server_us", workers=16),
        "idle_commands": value("idle", "commands", workers=16),
        "steady_16_vs_4_workers": _ratio(net_server_us("steady-16", 16), net_server_us("steady-200", 4)),
        "steady_server": steady("server_us"),
        "steady_server_lanes": steady("server_us", lanes=100),
        "steady_server_module": steady("server_us", server="module"),
        "steady_worker": steady("worker_us"),
        "steady_worker_vs_dramatiq": worker_vs_dramatiq("steady-200"),
        "failure_worker_vs_dramatiq": worker_vs_dramatiq("steady-failure"),
        "steady_latency": steady("p50_ms"),
    }
    return json.loads(json.dumps(summary), parse_float=lambda text: round(float(text), 3))


def label(setup: Setup) -> str:
    """Describe a configuration in full, for the terminal."""
    counts = (f"{name}={count}" for name in ("waiting", "lanes", "workers") if (count := getattr(setup, name)) > 1)
    return " ".join((setup.queue, setup.task, setup.settings, setup.server, *counts))


def _figures(results: Results, queue: str, **fields: object) -> dict[str, float | None]:
    """Return a queue's figures with tuned settings."""
    rates = (results.value(name, "rate", queue, **fields) for name in ("sync", "async"))
    return {
        "drain": max(filter(None, rates), default=None),
        **{metric: results.value("enqueue", metric, queue, **fields) for metric in ("bulk", "single")},
        **{f"idle_{metric}": results.value("latency", metric, queue, **fields) for metric in ("p50_ms", "p99_ms")},
    }


def _ratio(ours: float | None, theirs: float | None) -> float | None:
    return ours / theirs if ours and theirs else None
