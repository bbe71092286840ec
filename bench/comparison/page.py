"""Generate the charts and tables of docs/benchmarks.md, the README's figures and the capacity plan.

    cd bench && python -m comparison.page [--check]

Reads results.json and features.json, and replaces the text between `<!-- generated: NAME -->` and `<!-- end -->`.
`--check` only reports outdated text.
"""

import re
import statistics
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from costs.page import cost_headline, cost_table
from costs.report import Report

from comparison.capacity import capacity_blocks
from comparison.markdown import number, table
from comparison.queues import QUEUES
from comparison.results import TARGETS, Results, Row
from comparison.scenarios import GROUPS, SCENARIOS

ROOT = Path(__file__).resolve().parents[2]
RESULTS = ROOT / "bench" / "results.json"
COSTS = ROOT / "bench" / "features.json"
PAGES = (ROOT / "docs" / "benchmarks.md", ROOT / "README.md", ROOT / "docs" / "reference" / "capacity.md")
CHARTS = "images/benchmarks"
BLOCK = re.compile(r"(<!-- generated: ([\w-]+) -->\n).*?(<!-- end -->)", re.DOTALL)
MIN_ROUNDS = 3
PROVISIONAL = "\n\n**These figures are provisional.**"
MIN_LEAD = 1.2  # Smaller leads often vanish in another run, even if the ranges of this one do not overlap.
MIN_RATE_SHARE = 0.9
OWN_COLOR, PEER_COLOR, TEXT_COLOR = "#2563eb", "#9ca3af", "#1f2937"


@dataclass(frozen=True)
class Metric:
    """A column of a table. With `is_ranked`, a better value of another queue is listed as a loss."""

    key: str
    heading: str
    is_rate: bool = False
    is_ranked: bool = False


_CPU = (Metric("worker_us", "Worker CPU per job, µs"), Metric("server_us", "Server CPU per job, µs"))
_RATE = Metric("rate", "Jobs per second", is_rate=True, is_ranked=True)
_MEDIAN = Metric("p50_ms", "Median, ms", is_ranked=True)
_P90 = Metric("p90_ms", "90th percentile, ms", is_ranked=True)
_SLOWEST = Metric("max_ms", "Slowest job, ms", is_ranked=True)
_FIRST_JOB = Metric("first_job_ms", "Command to first job, ms", is_ranked=True)
_IDLE_MEMORY = Metric("idle_mb", "Idle memory, MB", is_ranked=True)
_BUSY_MEMORY = Metric("busy_mb", "Memory, MB", is_ranked=True)
_ANONYMOUS_MEMORY = Metric("anonymous_mb", "Anonymous memory, MB", is_ranked=True)
_PRODUCER = Metric("producer_ms", "Import and enqueue, ms", is_ranked=True)
# The first metric of each method of measurement orders the table and is drawn.
METRICS = {
    "steady": (
        Metric("server_us", "Server CPU per job, µs", is_ranked=True),
        Metric("commands", "Commands per job"),
        Metric("worker_us", "Worker CPU per job, µs", is_ranked=True),
        Metric("p50_ms", "Enqueue to start, ms", is_ranked=True),
    ),
    "idle": (
        Metric("server_us", "Server CPU per worker, µs per second"),
        Metric("commands", "Commands per worker per second", is_ranked=True),
        Metric("monthly_millions", "Millions per 30 days"),
    ),
    "drain": (_RATE, *_CPU),
    "work": (_RATE, *_CPU),
    "backlog": (_RATE, *_CPU),
    "burst": (_RATE,),
    "neighbor": (_MEDIAN, _P90, _SLOWEST, Metric("alone_ms", "Without the long job, ms")),
    "startup": (_FIRST_JOB, _IDLE_MEMORY, _ANONYMOUS_MEMORY, _PRODUCER),
    "busy": (_BUSY_MEMORY, _ANONYMOUS_MEMORY),
    "memory": (Metric("bytes", "Bytes per job", is_ranked=True),),
    "enqueue": (
        Metric("single", "Jobs per second, one at a time", is_rate=True, is_ranked=True),
        Metric("bulk", "Jobs per second, in bulk", is_rate=True, is_ranked=True),
    ),
}
# The rows of the table that the benchmark page leads with: the scenario, the metric and the heading.
# The README has all of those that measure throughput.
SUMMARY = (
    ("highlight", _RATE, "Pure Python (Pygments), jobs/s"),
    ("burst", _RATE, "A burst of pure Python on an idle worker, jobs/s"),
    ("thumbnail", _RATE, "Thumbnails (Pillow), jobs/s"),
    ("django", _RATE, "Django with PostgreSQL and a template, jobs/s"),
    ("neighbor", _MEDIAN, "20 queries beside a long pure-Python job on a new worker, median ms"),
    ("neighbor", _P90, "Their 90th percentile, ms"),
    ("neighbor", _SLOWEST, "The slowest of those jobs, ms"),
    ("neighbor-grown", _MEDIAN, "The same on a worker that has grown, median ms"),
    ("neighbor-grown", _P90, "Their 90th percentile on that worker, ms"),
    ("neighbor-grown", _SLOWEST, "The slowest job on that worker, ms"),
    ("startup", _FIRST_JOB, "From the command to the end of the first job, ms"),
    ("startup", _IDLE_MEMORY, "Memory of an idle worker, MB"),
    ("django-startup", _ANONYMOUS_MEMORY, "Its anonymous memory with Django, MB"),
    ("startup", _PRODUCER, "A new interpreter imports the tasks and enqueues, ms"),
)
# The headings of the targets that the summary has no row for, or whose row continues the one above it.
TARGET_HEADINGS = {
    ("defaults", "rate"): "Tasks that do nothing",
    ("wait", "rate"): "Tasks that wait for 100 ms",
    ("neighbor-grown", "max_ms"): "The slowest short job beside a long one, on a worker that has grown",
    ("steady-200", "worker_us"): "Worker CPU per job at 200 jobs per second",
    ("django-startup", "idle_mb"): "Memory of an idle worker with Django",
    ("django-startup", "anonymous_mb"): "Anonymous memory of an idle worker with Django",
    ("django-busy", "busy_mb"): "Memory with ten Django jobs at once",
    ("django-startup", "first_job_ms"): "From the command to the end of the first job, with Django",
}
CHARTED = ("highlight", "thumbnail", "django", "steady-200", "defaults")
PUBLISHED = [name for name in GROUPS["published"] if name != "capacity"]


def main() -> None:
    """Update or check the pages."""
    results, costs, is_check = Results.load(RESULTS), Report.load(COSTS), "--check" in sys.argv
    warning = PROVISIONAL if _has_few_rounds(results) else ""
    cost_warning = PROVISIONAL if any(row.rounds < MIN_ROUNDS for row in costs.rows if not row.error) else ""
    blocks = {
        "summary": _summary(results) + warning,
        "throughput": f"{_throughput(results)}\n\n{cost_headline(costs)}{warning or cost_warning}",
        "costs": cost_table(costs) + cost_warning,
        "targets": table(("Measurement", "Compared with", "Target", "echomq", "Result"), _targets(results)),
        "overhead": _overhead(results),
        "losses": table(("Scenario", "Configuration", "echomq", "Ahead of it"), _losses(results)),
        "machine": _machine(results),
        "queues": _queues(results),
        **{name: _scenario(results, name) for name in PUBLISHED},
        **capacity_blocks(results),
    }
    for path in PAGES:
        old = path.read_text("utf-8")
        new = BLOCK.sub(lambda match: f"{match[1]}\n{blocks[match[2]]}\n\n{match[3]}", old)
        if not is_check:
            path.write_text(new, "utf-8")
        elif new != old:
            sys.exit(f"{path.name} does not match the saved results; run `make bench-page`")
    for name in CHARTED:
        if not is_check and results.rows(name):
            _draw(results, name)


def _summary(results: Results) -> str:
    """Compare the queues on real work, and mark each value of echomq that another queue beats."""
    lines = []
    for name, metric, heading in SUMMARY:
        rows = _all_rows(results, name)
        lines.append((heading, *(_summary_cell(row, rows, metric) for row in rows)))
    legend = "\n**Bold marks where echomq loses**, with its ratio to the better of the other two."
    return _real_work_table(results, "Measurement", legend, lines)


def _throughput(results: Results) -> str:
    """Compare the queues on every kind of real work whose throughput is measured."""
    lines = [
        (heading.rpartition(",")[0], *(number(row[metric.key]) for row in _all_rows(results, name)))
        for name, metric, heading in SUMMARY
        if metric is _RATE
    ]
    return _real_work_table(results, "Jobs per second", "", lines)


def _all_rows(results: Results, name: str) -> list[Row]:
    rows = results.rows(name, executor="")
    if len(rows) < sum(not setup.executor for setup in SCENARIOS[name].setups):
        sys.exit(f"{RESULTS.name} lacks a row of the scenario {name!r}; measure it again")
    return rows


def _real_work_table(results: Results, heading: str, legend: str, lines: Iterable[Iterable[str]]) -> str:
    peers = [QUEUES[row.setup.queue].title for row in results.rows("highlight") if row.is_peer]
    text = f"Native tasks on {results.machine['cpu'].partition(' (')[0]}, with default worker commands.{legend}\n\n"
    return text + table((heading, "echomq", *peers), lines, is_numeric=True)


def _has_few_rounds(results: Results) -> bool:
    return any(
        len(samples) < min(MIN_ROUNDS, SCENARIOS[name].rounds)
        for name in PUBLISHED
        for row in results.rows(name)
        for samples in row.samples.values()
    )


def _summary_cell(row: Row, rows: list[Row], metric: Metric) -> str:
    best = max((peer for peer in rows if peer.is_peer), key=lambda peer: _lead(peer, row, metric))
    if row.is_peer or _lead(best, row, metric) <= 1:
        return number(row[metric.key])
    return f"**{number(row[metric.key])}** ({number(row[metric.key] / best[metric.key])}×)"


def _targets(results: Results) -> Iterator[tuple[str, ...]]:
    headings = {(name, metric.key): heading.rpartition(",")[0] for name, metric, heading in SUMMARY} | TARGET_HEADINGS
    for target in TARGETS:
        ratio = target.ratio(results)
        yield (
            headings[target.scenario, target.metric],
            QUEUES[target.peers[0]].title if len(target.peers) == 1 else "The better one",
            f"{'At least' if target.metric == 'rate' else 'At most'} {target.limit}×",
            "" if ratio is None else f"{ratio:.2f}×",
            "Not measured" if ratio is None else "Met" if target.is_met(ratio) else "**Missed**",
        )


def _overhead(results: Results) -> str:
    """Compare default settings in the steady state and on a backlog, without the module."""
    items = [("steady-200", metric, metric.heading) for metric in METRICS["steady"] if metric.is_ranked]
    items.append(("defaults", _RATE, "Draining a backlog, jobs per second"))
    lines = ["Jobs that only sleep or do nothing show echomq's own overhead. cauli has a Rust core.\n"]
    for name, metric, heading in items:
        [ours] = results.rows(name, queue="echomq", server="plain", lanes=0, executor="")
        verdict = _verdict(ours, [row for row in results.rows(name) if row.is_peer], metric)
        title, _, unit = heading.partition(", ")
        lines.append(f"- {title}: {number(ours[metric.key])} {unit}, {verdict}.")
    return "\n".join(lines)


def _machine(results: Results) -> str:
    dates = {name: min(row.date for row in results.scenarios[name]) for name in PUBLISHED if name in results.scenarios}
    latest = max(dates.values())
    text = "Measured on {date} on {system} with {cpu} and {server}.".format(date=latest, **results.machine)
    if older := [f"*{SCENARIOS[name].title}* ({date})" for name, date in dates.items() if date < latest]:
        text += f"\nThese tables are from an earlier build, and possibly another host: {'; '.join(older)}."
    return text


def _verdict(ours: Row, peers: list[Row], metric: Metric) -> str:
    """Report every loss, but claim only leads that are large and held in all rounds."""
    groups: dict[str, list[str]] = {"behind": [], "not clearly ahead of": [], "ahead of": []}
    for peer in peers:
        lead = _lead(ours, peer, metric)
        if lead < 1:
            groups["behind"].append(_describe_lead(peer, ours, metric))
        elif lead < MIN_LEAD or _ranges_overlap(ours, peer, metric):
            groups["not clearly ahead of"].append(QUEUES[peer.setup.queue].title)
        else:
            groups["ahead of"].append(_describe_lead(peer, ours, metric))
    return "; ".join(f"{word} {', '.join(names)}" for word, names in groups.items() if names)


def _describe_lead(peer: Row, ours: Row, metric: Metric) -> str:
    factor = max(_lead(peer, ours, metric), _lead(ours, peer, metric))
    remark = ", ranges overlap" if _ranges_overlap(peer, ours, metric) else ""
    return f"{QUEUES[peer.setup.queue].title} ({factor:.{2 if factor < 2 else 1}f}×{remark})"


def _ranges_overlap(one: Row, other: Row, metric: Metric) -> bool:
    samples = one.samples[metric.key], other.samples[metric.key]
    return max(map(min, samples)) <= min(map(max, samples))


def _range(row: Row, metric: Metric) -> str:
    return " to ".join(number(end(row.samples[metric.key])) for end in (min, max))


def _losses(results: Results) -> Iterator[tuple[str, ...]]:
    for name in PUBLISHED:
        rows = results.rows(name)
        for metric in METRICS[SCENARIOS[name].method]:
            for ours in results.rows(name, queue="echomq") if metric.is_ranked else ():
                ahead = [row for row in rows if _is_rival(row, ours) and _lead(row, ours, metric) > 1]
                ahead.sort(key=lambda row: row[metric.key], reverse=metric.is_rate)
                if ahead:
                    yield (
                        SCENARIOS[name].title,
                        _label(ours, rows).partition(", ")[2] or ours.setup.settings,
                        f"{metric.heading}: {number(ours[metric.key])}",
                        ", ".join(_describe_lead(row, ours, metric) for row in ahead),
                    )


def _is_rival(row: Row, ours: Row) -> bool:
    server = "plain" if ours.setup.server == "module" else ours.setup.server
    return row.is_peer and row.setup.server == server


def _lead(row: Row, ours: Row, metric: Metric) -> float:
    ratio = row[metric.key] / ours[metric.key]
    return ratio if metric.is_rate else 1 / ratio


def _queues(results: Results) -> str:
    return table(
        ("Queue", "Version", "Worker command", "Default settings", "Delivery"),
        (
            (
                queue.title,
                results.versions.get(name, "Not installed"),
                f"`{queue.command}`",
                queue.defaults,
                queue.guarantee,
            )
            for name, queue in QUEUES.items()
        ),
    )


def _scenario(results: Results, name: str) -> str:
    rows, everyone = _ranked(results, name), results.scenarios.get(name, [])
    parts = [] if rows else ["Not measured."]
    if rows:
        main, *others = [metric for metric in METRICS[SCENARIOS[name].method] if metric.key in rows[0].samples]
        has_range = SCENARIOS[name].rounds > 1
        headings = (main.heading, *(["Range"] if has_range else []), *(metric.heading for metric in others))
        cells = (
            (
                f"**{_label(row, everyone)}**" if row.setup.queue == "echomq" else _label(row, everyone),
                number(row[main.key]),
                *([_range(row, main)] if has_range else []),
                *(number(row[metric.key]) for metric in others),
            )
            for row in rows
        )
        if name in CHARTED:
            parts.append(f"![Bar chart of the table below: {SCENARIOS[name].title}]({CHARTS}/{name}.svg)")
        parts.append(table((SCENARIOS[name].title, *headings), cells, is_numeric=True))
    required = MIN_RATE_SHARE * SCENARIOS[name].rate if SCENARIOS[name].method == "steady" else None
    if slow := [row for row in rows if required and row["rate"] < required]:
        rates = "; ".join(f"{_label(row, everyone)} reached {number(row['rate'])} jobs per second" for row in slow)
        parts.append(f"The machine was too slow to run some queues at the full rate: {rates}.")
    parts += [f"No result for {_label(row, everyone)}: {row.error}." for row in everyone if row.error]
    return "\n\n".join(parts)


def _ranked(results: Results, name: str) -> list[Row]:
    """Return the rows from best to worst, or in their own order if the main metric is not ranked."""
    main = METRICS[SCENARIOS[name].method][0]
    rows = results.rows(name)
    return sorted(rows, key=lambda row: row[main.key], reverse=main.is_rate) if main.is_ranked else rows


def _label(row: Row, rows: list[Row]) -> str:
    """Name a row by its queue, and by what distinguishes it from the scenario's other rows."""
    setup = row.setup
    words = [QUEUES[setup.queue].title]
    if setup.executor:
        words.append("threads")
    if setup.lanes:
        words.append(f"{setup.lanes} lanes")
    if setup.queue == "echomq" and any(other.setup.server == "module" for other in rows):
        words.append("module" if setup.server == "module" else "Lua")
    if any(other.setup.server == "recommended" for other in rows):
        words.append("recommended server" if setup.server == "recommended" else "default server")
    return ", ".join(words)


def _draw(results: Results, name: str) -> None:
    import matplotlib.pyplot as plt  # noqa: PLC0415 - `--check` works without it

    scenario = SCENARIOS[name]
    metrics = METRICS[scenario.method]
    metrics = [metric for metric in metrics if metric.is_ranked] if scenario.method == "steady" else metrics[:1]
    rows = _ranked(results, name)
    labels = [_label(row, results.scenarios[name]) for row in rows]
    plt.switch_backend("svg")
    plt.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "echomq", "text.color": TEXT_COLOR})
    size = (7.5, len(metrics) * (0.55 + 0.27 * len(rows)) + 0.35)
    figure, panels = plt.subplots(len(metrics), figsize=size, layout="constrained", squeeze=False)
    figure.get_layout_engine().set(w_pad=0.12, h_pad=0.08)
    for axes, metric in zip(panels.flat, metrics, strict=True):
        _draw_bars(axes, labels, rows, metric)
    figure.suptitle(scenario.title, fontweight="bold", x=0.015, ha="left")
    path = ROOT / "docs" / CHARTS / f"{name}.svg"
    path.parent.mkdir(exist_ok=True)
    # An opaque background keeps the text readable in dark themes.
    figure.savefig(path, facecolor="white", metadata={"Date": None, "Creator": None})
    plt.close(figure)


def _draw_bars(axes: Any, labels: list[str], rows: list[Row], metric: Metric) -> None:
    """Draw the medians as bars, and the ranges as lines."""
    values = [row[metric.key] for row in rows]
    limit = max(max(row.samples[metric.key]) for row in rows)
    if not metric.is_rate:  # One very slow queue would make the other bars too short to compare.
        limit = min(limit, 6 * statistics.median(values))
    colors = [PEER_COLOR if row.is_peer else OWN_COLOR for row in rows]
    axes.barh(labels, [min(value, limit) for value in values], color=colors, height=0.7)
    for position, (row, value) in enumerate(zip(rows, values, strict=True)):
        low, high = (min(end(row.samples[metric.key]), limit) for end in (min, max))
        axes.hlines(position, low, high, color=TEXT_COLOR, linewidth=1.2)
        text = number(value) + (" (cut off)" if value > limit else "")
        axes.annotate(text, (high, position), xytext=(4, 0), textcoords="offset points", va="center")
    axes.set(xlim=(0, limit * 1.25), ylim=(len(rows) - 0.4, -0.6), xticks=[])
    axes.tick_params(length=0, labelcolor=TEXT_COLOR)
    axes.spines[:].set_visible(False)
    axes.set_title(f"{metric.heading} ({'higher' if metric.is_rate else 'lower'} is better)", loc="left", fontsize=10)


if __name__ == "__main__":
    main()
