"""Generate the charts and tables of docs/benchmarks.md, and the README's figures, from bench/results.json.

    cd bench && python -m comparison.page [--check]

Replaces the text between `<!-- generated: NAME -->` and `<!-- end -->`. `--check` only reports outdated text.
"""

import re
import statistics
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from comparison.queues import QUEUES
from comparison.results import Results, Row, summarize
from comparison.scenarios import SCENARIOS

ROOT = Path(__file__).resolve().parents[2]
RESULTS = ROOT / "bench" / "results.json"
PAGES = (ROOT / "docs" / "benchmarks.md", ROOT / "README.md")
CHARTS = "images/benchmarks"
BLOCK = re.compile(r"(<!-- generated: ([\w-]+) -->\n).*?(<!-- end -->)", re.DOTALL)
MIN_ROUNDS = 3
OWN_COLOR, PEER_COLOR, TEXT_COLOR = "#2563eb", "#9ca3af", "#1f2937"


@dataclass(frozen=True)
class Metric:
    """A column of a table. With `is_ranked`, a better value of another queue is listed as a loss."""

    key: str
    heading: str
    is_rate: bool = False
    is_ranked: bool = False


_CPU = (Metric("worker_us", "Worker CPU per job, µs"), Metric("server_us", "Server CPU per job, µs"))
# The first metric of each method of measurement orders the table and is drawn.
METRICS = {
    "drain": (
        Metric("rate", "Jobs per second", is_rate=True, is_ranked=True),
        *_CPU,
        Metric("added_rtt_ms", "Added round trip, ms"),
    ),
    "latency": (Metric("p50_ms", "Median, ms", is_ranked=True), Metric("p99_ms", "99th percentile, ms")),
    "memory": (Metric("bytes", "Bytes per job", is_ranked=True),),
    "enqueue": (
        Metric("single", "Jobs per second, one at a time", is_rate=True, is_ranked=True),
        Metric("bulk", "Jobs per second, in bulk", is_rate=True, is_ranked=True),
    ),
    "backlog": (Metric("cpu_us", "CPU per job, µs"), *_CPU),
}
TABLE_ONLY = ("lanes", "backlog")
PUBLISHED = [name for name, scenario in SCENARIOS.items() if scenario.method in METRICS]


def main() -> None:
    """Update or check the pages."""
    results, is_check = Results.load(RESULTS), "--check" in sys.argv
    blocks = {
        "summary": _summary(results),
        "losses": _table(("Scenario", "Configuration", "echomq", "Ahead of it"), _losses(results)),
        "machine": "Measured on {date} on {system} with {cpu} and {server}.".format(**results.machine),
        "queues": _queues(results),
        "commands": _table(("Queue", "Worker command", "Added when tuned"), _commands()),
        **{name: _scenario(results, name) for name in PUBLISHED},
    }
    for path in PAGES:
        old = path.read_text("utf-8")
        new = BLOCK.sub(lambda match: f"{match[1]}\n{blocks[match[2]]}\n\n{match[3]}", old)
        if not is_check:
            path.write_text(new, "utf-8")
        elif new != old:
            sys.exit(f"{path.name} does not match {RESULTS.name}; run `make bench-page`")
    for name in PUBLISHED:
        if not is_check and name not in TABLE_ONLY and results.rows(name):
            _draw(results, name)


def _summary(results: Results) -> str:
    peers = sorted((row for row in results.rows("defaults") if row.is_peer), key=lambda row: -row["rate"])
    quoted = [row for row in peers if row is peers[0] or row.setup.queue in ("dramatiq", "celery", "rq")]
    others = ", ".join(f"{_number(row['rate'])} for {QUEUES[row.setup.queue].title}" for row in quoted)
    others = " and ".join(others.rsplit(", ", 1))
    ours = {name: _number(results.value(name, "rate", server="plain")) for name in ("defaults", "sync", "async")}
    best = {name: _fastest_peer(results, name) for name in ("sync", "async")}
    text = (
        f"With default settings and no server module, an echomq worker ran **{ours['defaults']} no-op sync jobs per "
        f"second** on {results.machine['cpu'].partition(' (')[0]}.\n"
        f"The same test gave {others}.\n"
        f"Tuned, one echomq process ran {ours['sync']} sync or {ours['async']} async jobs per second.\n"
        f"The fastest of the others ran {best['sync']} and {best['async']}."
    )
    is_provisional = any(
        len(samples) < min(MIN_ROUNDS, SCENARIOS[name].max_rounds)
        for name in PUBLISHED
        for row in results.rows(name)
        for samples in row.samples.values()
    )
    return f"{text}\n**These figures are provisional: they come from a trial run.**" if is_provisional else text


def _fastest_peer(results: Results, name: str) -> str:
    row = max((row for row in results.rows(name) if row.is_peer), key=lambda row: row["rate"])
    return f"{_number(row['rate'])} ({QUEUES[row.setup.queue].title})"


def _losses(results: Results) -> Iterator[tuple[str, ...]]:
    for name in PUBLISHED:
        rows = results.rows(name)
        for metric in METRICS[SCENARIOS[name].method]:
            for ours in results.rows(name, queue="echomq") if metric.is_ranked else ():
                leads = {row.setup.queue: _lead(row, ours, metric) for row in rows if _is_rival(row, ours)}
                ahead = [queue for queue in sorted(leads, key=leads.get, reverse=True) if leads[queue] > 1]
                if ahead:
                    yield (
                        SCENARIOS[name].title,
                        _label(ours, rows).partition(", ")[2] or ours.setup.settings,
                        f"{metric.heading}: {_number(ours[metric.key])}",
                        ", ".join(f"{QUEUES[queue].title} by {leads[queue]:.2f}×" for queue in ahead),
                    )


def _is_rival(row: Row, ours: Row) -> bool:
    server = "plain" if ours.setup.server == "module" else ours.setup.server
    return row.is_peer and (row.setup.settings, row.setup.server) == (ours.setup.settings, server)


def _lead(row: Row, ours: Row, metric: Metric) -> float:
    ratio = row[metric.key] / ours[metric.key]
    return ratio if metric.is_rate else 1 / ratio


def _queues(results: Results) -> str:
    return _table(
        ("Queue", "Version", "Default settings", "Delivery"),
        (
            (
                queue.title,
                results.versions.get(name, "Not installed") if name != "bare" else "",
                queue.defaults,
                queue.guarantee,
            )
            for name, queue in QUEUES.items()
        ),
    )


def _commands() -> Iterator[tuple[str, ...]]:
    for queue in QUEUES.values():
        tasks: dict[str, list[str]] = {}
        for task, candidates in queue.tuning.items():
            tasks.setdefault("` or `".join(candidates), []).append(task)
        changes = [f"{', '.join(names)}: `{arguments}`" for arguments, names in tasks.items() if arguments]
        changes += [f"`{variable}={value}`" for variable, value in queue.tuned_environ.items()]
        yield queue.title, f"`{queue.command}`", "<br>".join(filter(None, (*changes, queue.tuned_application)))


def _scenario(results: Results, name: str) -> str:
    rows, everyone = _ranked(results, name), results.scenarios.get(name, [])
    parts = [] if rows else ["Not measured."]
    if rows:
        main, *others = [metric for metric in METRICS[SCENARIOS[name].method] if metric.key in rows[0].samples]
        has_range = SCENARIOS[name].max_rounds > 1
        headings = (main.heading, *(["Range"] if has_range else []), *(metric.heading for metric in others))
        cells = (
            (
                f"**{_label(row, everyone)}**" if row.setup.queue == "echomq" else _label(row, everyone),
                _number(row[main.key]),
                *([" to ".join(_number(end(row.samples[main.key])) for end in (min, max))] if has_range else []),
                *(_number(row[metric.key]) for metric in others),
            )
            for row in rows
        )
        if name not in TABLE_ONLY:
            parts.append(f"![Bar chart of the table below: {SCENARIOS[name].title}]({CHARTS}/{name}.svg)")
        parts.append(_table((SCENARIOS[name].title, *headings), cells, is_numeric=True))
    if name == "backlog" and (growth := summarize(results)["backlog_growth"]):
        parts.append(f"The highest cost is {growth:.2f} times the cost with the smallest backlog.")
    parts += [f"No result for {_label(row, everyone)}: {row.error}." for row in everyone if row.error]
    return "\n\n".join(parts)


def _ranked(results: Results, name: str) -> list[Row]:
    """Return the rows from best to worst, except for backlogs, which stay ordered by size."""
    main = METRICS[SCENARIOS[name].method][0]
    rows = results.rows(name)
    return sorted(rows, key=lambda row: row[main.key], reverse=main.is_rate) if main.is_ranked else rows


def _label(row: Row, rows: list[Row]) -> str:
    """Name a row by its queue, and by what distinguishes it from the scenario's other rows."""
    setup = row.setup
    words = [QUEUES[setup.queue].title]
    if len({other.setup.task for other in rows if other.setup.queue == setup.queue}) > 1:
        words.append(setup.task)
    if len({other.setup.settings for other in rows if other.setup.queue == setup.queue}) > 1:
        words.append(setup.settings)
    if setup.queue == "echomq" and any(other.setup.server == "module" for other in rows):
        words.append("module" if setup.server == "module" else "Lua")
    if any(other.setup.server == "recommended" for other in rows):
        words.append("recommended server" if setup.server == "recommended" else "default server")
    if setup.waiting:
        words.append(f"{setup.waiting:,} waiting")
    return ", ".join(words)


def _draw(results: Results, name: str) -> None:
    import matplotlib.pyplot as plt  # noqa: PLC0415 - `--check` works without it

    scenario = SCENARIOS[name]
    metric = METRICS[scenario.method][0]
    rows = [row for row in _ranked(results, name) if row.setup.queue != "bare"]
    if scenario.method == "memory":  # The table has the other rows.
        rows = [row for row in rows if row.setup.server == "recommended" or row.setup.queue == "echomq"]
    values = [row[metric.key] for row in rows]
    # One very slow queue would make the other bars too short to compare.
    limit = max(values) if metric.is_rate else min(max(values), 6 * statistics.median(values))
    plt.switch_backend("svg")
    plt.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "echomq", "text.color": TEXT_COLOR})
    figure, axes = plt.subplots(figsize=(7.5, 0.9 + 0.27 * len(rows)), layout="constrained")
    figure.get_layout_engine().set(w_pad=0.12, h_pad=0.08)
    bars = axes.barh(
        [_label(row, results.scenarios[name]) for row in rows],
        [min(value, limit) for value in values],
        color=[PEER_COLOR if row.is_peer else OWN_COLOR for row in rows],
        height=0.7,
    )
    axes.bar_label(bars, [_number(value) + (" (cut off)" if value > limit else "") for value in values], padding=4)
    axes.set(xlim=(0, limit * 1.25), ylim=(len(rows) - 0.4, -0.6), xticks=[])
    axes.tick_params(length=0, labelcolor=TEXT_COLOR)
    axes.spines[:].set_visible(False)
    axes.set_title(f"{metric.heading} ({'higher' if metric.is_rate else 'lower'} is better)", loc="left", fontsize=10)
    figure.suptitle(scenario.title, fontweight="bold", x=0.015, ha="left")
    path = ROOT / "docs" / CHARTS / f"{name}.svg"
    path.parent.mkdir(exist_ok=True)
    # An opaque background keeps the text readable in dark themes.
    figure.savefig(path, facecolor="white", metadata={"Date": None, "Creator": None})
    plt.close(figure)


def _table(headings: tuple[str, ...], rows: Iterable[tuple[str, ...]], *, is_numeric: bool = False) -> str:
    rule = ("---", *["---:" if is_numeric else "---"] * (len(headings) - 1))
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (headings, rule, *rows))


def _number(value: float | None) -> str:
    """Format with three significant digits."""
    if value is None:
        return "an unmeasured number of"
    return f"{float(f'{value:.3g}'):,.{0 if value >= 99.95 else 1 if value >= 9.995 else 2}f}"


if __name__ == "__main__":
    main()
