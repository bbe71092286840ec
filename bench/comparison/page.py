"""Generate the charts and tables of docs/benchmarks.md, the README's figures and the capacity plan from results.json.

    cd bench && python -m comparison.page [--check]

Replaces the text between `<!-- generated: NAME -->` and `<!-- end -->`. `--check` only reports outdated text.
"""

import re
import statistics
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from comparison.capacity import capacity_blocks
from comparison.markdown import number, table
from comparison.queues import QUEUES
from comparison.results import Results, Row, summarize
from comparison.scenarios import SCENARIOS

ROOT = Path(__file__).resolve().parents[2]
RESULTS = ROOT / "bench" / "results.json"
PAGES = (ROOT / "docs" / "benchmarks.md", ROOT / "README.md", ROOT / "docs" / "reference" / "capacity.md")
CHARTS = "images/benchmarks"
BLOCK = re.compile(r"(<!-- generated: ([\w-]+) -->\n).*?(<!-- end -->)", re.DOTALL)
MIN_ROUNDS = 3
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
TABLE_ONLY = (
    "steady-1000",
    "steady-16",
    "steady-queues",
    "steady-result",
    "steady-network",
    "idle",
    "lanes",
    "backlog",
)
PUBLISHED = [name for name, scenario in SCENARIOS.items() if scenario.method in METRICS and name != "capacity"]


def main() -> None:
    """Update or check the pages."""
    results, is_check = Results.load(RESULTS), "--check" in sys.argv
    blocks = {
        **_summary_blocks(results),
        "losses": table(("Scenario", "Configuration", "echomq", "Ahead of it"), _losses(results)),
        "machine": "Measured on {date} on {system} with {cpu} and {server}.".format(**results.machine),
        "queues": _queues(results),
        "commands": table(("Queue", "Worker command", "Added when tuned, or in the steady state"), _commands()),
        **{name: _scenario(results, name) for name in PUBLISHED},
        **capacity_blocks(results),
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


def _summary_blocks(results: Results) -> dict[str, str]:
    """Compare default settings in the steady state and on a backlog, without the module."""
    columns = [("steady-200", metric) for metric in METRICS["steady"] if metric.is_ranked]
    columns.append(("defaults", Metric("rate", "Draining a backlog, jobs per second", is_rate=True)))
    queues = [row.setup.queue for row in results.rows("steady-200", server="plain", lanes=0)]
    cells = {queue: [f"**{queue}**" if queue == "echomq" else QUEUES[queue].title] for queue in queues}
    verdicts = []
    for name, metric in columns:
        rows = {queue: results.rows(name, queue=queue, server="plain", lanes=0)[0] for queue in queues}
        for queue, row in rows.items():
            cells[queue].append(f"{number(row[metric.key])} ({_range(row, metric)})")
        ours = rows.pop("echomq")
        verdicts.append(f"- {metric.heading.partition(',')[0]}: echomq is {_verdict(ours, [*rows.values()], metric)}.")
    introduction = (
        f"Default settings, no server module, {results.machine['cpu'].partition(' (')[0]}. "
        "The first three figures show the **steady state**: four workers, and 200 jobs\n"
        "per second that arrive one at a time and take 20 ms. For the last, one worker drains a backlog of no-op "
        "sync jobs.\nValues are medians, with the range of the rounds. cauli has a Rust core."
    )
    figures = table(("Queue", *(metric.heading for _, metric in columns)), cells.values(), is_numeric=True)
    text = f"{introduction}\n\n{figures}"
    is_provisional = any(
        len(samples) < min(MIN_ROUNDS, SCENARIOS[name].rounds)
        for name in PUBLISHED
        for row in results.rows(name)
        for samples in row.samples.values()
    )
    if is_provisional:
        text += "\n\n**These figures are provisional: they come from a trial run.**"
    return {"summary": text, "ratios": "\n".join(verdicts)}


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
    is_alike = (row.setup.settings, row.setup.workers) == (ours.setup.settings, ours.setup.workers)
    return row.is_peer and is_alike and row.setup.server == server


def _lead(row: Row, ours: Row, metric: Metric) -> float:
    ratio = row[metric.key] / ours[metric.key]
    return ratio if metric.is_rate else 1 / ratio


def _queues(results: Results) -> str:
    return table(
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
        changes += [f"steady state: `{queue.steady}`"] if queue.steady else []
        changes += [f"`{variable}={value}`" for variable, value in queue.tuned_environ.items()]
        yield queue.title, f"`{queue.command}`", "<br>".join(filter(None, (*changes, queue.tuned_application)))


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
        if name not in TABLE_ONLY:
            parts.append(f"![Bar chart of the table below: {SCENARIOS[name].title}]({CHARTS}/{name}.svg)")
        parts.append(table((SCENARIOS[name].title, *headings), cells, is_numeric=True))
    if name == "backlog" and (growth := summarize(results)["backlog_growth"]):
        parts.append(f"The highest cost is {growth:.2f} times the cost with the smallest backlog.")
    if name == "steady-16" and (growth := summarize(results)["steady_16_vs_4_workers"]):
        parts.append(f"Without the idle cost, echomq's server CPU is {growth:.2f} times that with 4 workers.")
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
    if len({other.setup.task for other in rows if other.setup.queue == setup.queue}) > 1:
        words.append(setup.task)
    if len({other.setup.settings for other in rows if other.setup.queue == setup.queue}) > 1:
        words.append(setup.settings)
    if setup.queue == "echomq" and any(other.setup.server == "module" for other in rows):
        words.append("module" if setup.server == "module" else "Lua")
    if any(other.setup.server == "recommended" for other in rows):
        words.append("recommended server" if setup.server == "recommended" else "default server")
    if setup.lanes and any(not other.setup.lanes for other in rows if other.setup.queue == setup.queue):
        words.append(f"{setup.lanes:,} lanes")
    if len({other.setup.workers for other in rows}) > 1:
        words.append(f"{setup.workers} workers")
    if setup.waiting:
        words.append(f"{setup.waiting:,} waiting")
    return ", ".join(words)


def _draw(results: Results, name: str) -> None:
    import matplotlib.pyplot as plt  # noqa: PLC0415 - `--check` works without it

    scenario = SCENARIOS[name]
    metrics = METRICS[scenario.method]
    metrics = [metric for metric in metrics if metric.is_ranked] if scenario.method == "steady" else metrics[:1]
    rows = [row for row in _ranked(results, name) if row.setup.queue != "bare"]
    if scenario.method == "memory":  # The table has the other rows.
        rows = [row for row in rows if row.setup.server == "recommended" or row.setup.queue == "echomq"]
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
