"""The results of a comparison: their file format, and the ratios derived from them."""

import json
import statistics
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Self

from comparison.scenarios import SCENARIOS, Setup

_PEERS = ("dramatiq", "celery")


@dataclass
class Row:
    """The samples of one configuration by metric, or the reason why it has none."""

    setup: Setup
    samples: dict[str, list[float]] = field(default_factory=dict)
    error: str | None = None
    date: str = ""

    def __getitem__(self, metric: str) -> float:
        return statistics.median(self.samples[metric])

    @property
    def is_peer(self) -> bool:
        """Whether this is another job queue."""
        return self.setup.queue != "echomq"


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
            scenario, samples, error, date = map(row.pop, ("scenario", "samples", "error", "date"))
            results.scenarios.setdefault(scenario, []).append(Row(Setup(**row), samples, error, date))
        return results

    def save(self, path: Path) -> None:
        """Write JSON with one line per row."""
        rows = ",\n".join(
            json.dumps(
                {"scenario": name, **asdict(row.setup), "samples": row.samples, "error": row.error, "date": row.date}
            )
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


@dataclass(frozen=True)
class Target:
    """A goal for the ratio of echomq's value, with default settings, to the best value among `peers`.

    It is a minimum for a rate, and otherwise a maximum.
    """

    scenario: str
    metric: str
    limit: float
    peers: tuple[str, ...] = _PEERS

    @property
    def name(self) -> str:
        """The key in the summary."""
        return "_".join((self.scenario, self.metric, *(() if self.peers == _PEERS else self.peers)))

    def ratio(self, results: Results, executor: str = "") -> float | None:
        """Return the ratio of the medians, or None if a row is missing."""
        ours = results.rows(self.scenario, queue="echomq", server="plain", lanes=0, executor=executor)
        theirs = [row[self.metric] for peer in self.peers for row in results.rows(self.scenario, queue=peer)]
        if not ours or len(theirs) < len(self.peers):
            return None
        return ours[0][self.metric] / (max(theirs) if self.metric == "rate" else min(theirs))

    def needs(self, scenario: str, setup: Setup) -> bool:
        """Return whether a row takes part in the ratio, with either of echomq's executors."""
        is_plain = setup.server == "plain" and not setup.lanes
        return scenario == self.scenario and is_plain and setup.queue in ("echomq", *self.peers)

    def is_met(self, ratio: float) -> bool:
        """Return whether a ratio reaches the goal."""
        return ratio >= self.limit if self.metric == "rate" else ratio <= self.limit


PROCESS_TARGETS = (
    Target("defaults", "rate", 2, ("dramatiq",)),
    Target("defaults", "rate", 8, ("celery",)),
    Target("highlight", "rate", 0.97),
    Target("thumbnail", "rate", 0.97),
    Target("wait", "rate", 5, ("celery",)),
    Target("neighbor-grown", "max_ms", 1, ("celery",)),
    Target("steady-200", "worker_us", 0.5, ("celery",)),
    Target("django-startup", "idle_mb", 1, ("celery",)),
    Target("django-busy", "busy_mb", 1, ("celery",)),
    Target("startup", "first_job_ms", 0.5, ("celery",)),
    Target("django-startup", "first_job_ms", 0.7, ("celery",)),
)
"""What it may cost to give each job a process to itself."""
TARGETS = (
    *PROCESS_TARGETS,
    Target("burst", "rate", 0.85),
    Target("django", "rate", 0.95),
    Target("neighbor", "p50_ms", 1),
    Target("neighbor", "p90_ms", 1.5),
    Target("startup", "first_job_ms", 2),
    Target("django-startup", "anonymous_mb", 0.9),
    Target("startup", "idle_mb", 1.2),
    Target("startup", "producer_ms", 1.1),
)


def summarize(results: Results) -> dict[str, Any]:
    """Return the ratios of the targets that were measured, and the rows that failed."""
    summary: dict[str, Any] = {
        target.name: {
            "ratio": round(ratio, 3),
            "target": target.limit,
            "met": target.is_met(ratio),
        }
        for target in TARGETS
        if (ratio := target.ratio(results))
    }
    summary["failures"] = {
        f"{name}: {label(row.setup)}": row.error
        for name, rows in results.scenarios.items()
        for row in rows
        if row.error
    }
    return summary


def label(setup: Setup) -> str:
    """Describe a configuration in full, for the terminal."""
    counts = (f"{name}={count}" for name in ("lanes", "workers") if (count := getattr(setup, name)) > 1)
    executor = [f"executor={setup.executor}"] if setup.executor else []
    return " ".join((setup.queue, setup.task, setup.settings, setup.server, *counts, *executor))
