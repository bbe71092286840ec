"""The rows of a run: their file format, and their table for the terminal."""

import json
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Self

from comparison.markdown import number


@dataclass(frozen=True)
class Row:
    """The medians of one case with one executor, or the reason why it has none.

    Attributes:
        name: The case's name.
        executor: The executor of its task, if it has a choice.
        unit: The unit of `cost`, `before`, `reference` and `peers`.
        cost: echomq's cost.
        before: The cost in the checkout that `--against` names.
        compared_with: What `reference` is the cost of.
        reference: What the cost is divided by.
        target: The highest ratio that we aim for.
        peers: The cost in each other queue that has the feature.
        parts: The CPU time of the producer, the worker and the server, and the number of commands.
        rounds: The number of samples that each median is taken of.
        error: Why the case could not be measured.
    """

    name: str
    executor: str = ""
    unit: str = "ms"
    cost: float = 0
    before: float | None = None
    compared_with: str = ""
    reference: float = 1
    target: float = 1
    peers: dict[str, float] = field(default_factory=dict)
    parts: dict[str, float] = field(default_factory=dict)
    rounds: int = 0
    error: str | None = None

    @property
    def title(self) -> str:
        """The name, with the executor unless it is `thread`."""
        return f"{self.name} (process)" if self.executor == "process" else self.name

    @property
    def ratio(self) -> float:
        """The cost relative to the reference."""
        return self.cost / self.reference


@dataclass
class Report:
    """The rows of a run, and what they were measured with."""

    machine: dict[str, str]
    date: str
    rows: list[Row]

    @classmethod
    def load(cls, path: Path) -> Self:
        """Read what `to_json` returned."""
        data = json.loads(path.read_text("utf-8"))
        return cls(data["machine"], data["date"], [Row(**row) for row in data["rows"]])

    def to_json(self, separator: str = " ") -> str:
        """Return a JSON object, with `separator` before each row."""
        rows = ",".join(separator + json.dumps(_rounded(asdict(row))) for row in worst_first(self.rows))
        return f'{{"machine": {json.dumps(self.machine)}, "date": "{self.date}", "rows": [{rows}]}}'


def worst_first(rows: Iterable[Row]) -> list[Row]:
    """Sort rows by how far their ratio is from its target. Those that failed come first."""
    return sorted(rows, key=lambda row: (not row.error, -row.ratio / row.target))


def terminal_table(rows: Iterable[Row]) -> str:
    """Format every figure, in aligned columns."""
    parts = ("producer", "worker", "server", "commands")
    lines = [("", "off by", "ratio", "target", "cost", "before", "Dramatiq", "Celery", *parts, "reference", "")]
    for row in worst_first(rows):
        figures = (row.ratio / row.target, row.ratio, row.target, row.cost, row.before)
        figures += (row.peers.get("Dramatiq"), row.peers.get("Celery"), *map(row.parts.get, parts), row.reference)
        cells = ("" if row.error or figure is None else number(figure) for figure in figures)
        lines.append((row.title, *cells, row.error or row.compared_with))
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return "\n".join(
        "  ".join((title.ljust(widths[0]), *map(str.rjust, cells, widths[1:], strict=False), remark)).rstrip()
        for title, *cells, remark in lines
    )


def _rounded(value: object) -> object:
    if isinstance(value, dict):
        return {key: _rounded(item) for key, item in value.items()}
    return round(value, 4) if isinstance(value, float) else value
