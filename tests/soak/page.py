"""Check the observations of a soak again, and publish the result and its charts in docs/reference/soak.md."""

import argparse
import re
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from importlib import import_module
from pathlib import Path
from statistics import median, quantiles

from tests.soak.checker import WARM_UP_S, Report, check, statistics_total
from tests.soak.events import Began, Event, Fault, Placing, Sample, Started, event_file, select

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "soak.md"
MIN_PUBLISHED_S = 90 * 60
_BLOCK = re.compile(r"(?<=<!-- generated: result -->\n).*(?=<!-- end -->)", re.DOTALL)
_MIB = 1 << 20
_LATENCY = "From an order to the start of its first job, per minute, ms"
_FAULT_MARKERS = {"deploy": "o", "worker kill": "x", "failover": "v", "producer kill": "+"}


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.soak.page", description=__doc__)
    parser.add_argument("directory", type=Path, help="the output of a run")
    parser.add_argument(
        "--preview", action="store_true", help="write to that directory instead, for a run of any length"
    )
    options = parser.parse_args(arguments)
    events = event_file(options.directory).read()
    if not select(events, Sample):
        parser.error(f"{options.directory} has no samples")
    report = check(events)
    print(report)
    if options.preview:
        page, image = options.directory / "soak.md", "soak.svg"
    elif "incomplete" in report.violations or select(events, Began)[0].duration_s < MIN_PUBLISHED_S:
        parser.error(f"only a finished run of at least {MIN_PUBLISHED_S // 60} minutes is published; use --preview")
    else:
        page, image = PAGE, "../images/soak.svg"
    draw(events, page.parent / image)
    page.write_text(_BLOCK.sub(lambda _: f"\n{describe(events, report, image)}\n\n", PAGE.read_text("utf-8")), "utf-8")
    return int(bool(report.violations))


def describe(events: Sequence[Event], report: Report, image: str) -> str:
    [began], samples = select(events, Began), select(events, Sample)
    faults = Counter(fault.kind for fault in select(events, Fault))
    loads = [sample.load_average for sample in samples]
    latencies = list(_latencies_ms(events).values())
    result = f"failed these checks: {', '.join(report.violations)}" if report.violations else "passed every check"
    fault_counts = " and ".join(", ".join(f"{count} {kind}s" for kind, count in faults.items()).rsplit(", ", 1))
    trends = [
        (name, trend.early, trend.late, trend.limit)
        for name, trend in report.trends.items()
        if not name.startswith("`") or trend.late >= 20 or trend.late > trend.limit
    ]
    paragraphs = [
        (
            f"A run of {began.duration_s / 60:.0f} minutes on {time.strftime('%Y-%m-%d', time.gmtime(began.at))} "
            f"**{result}**. It used {began.description}.\n"
            f"It went through {fault_counts or 'no faults'}."
        ),
        _table(("What was counted", "Number"), report.counts.items()),
        f"![Charts of memory, keys, connections, latency and load during the run]({image})",
        (
            f"From an order's transaction to the start of its first job, the median was {median(latencies):,.0f} ms, "
            f"the 99th percentile {quantiles(latencies, n=100, method='inclusive')[-1]:,.0f} ms "
            f"and the maximum {max(latencies):,.0f} ms.\nThat includes the faults, and any other work on the machine, "
            f"whose load average had a median of {median(loads):.1f} and a maximum of {max(loads):.1f}."
        ),
        (
            f"The statistics had grown to {statistics_total(samples[-1].keys):,} keys and "
            f"{statistics_total(samples[-1].key_bytes) / 1024:,.0f} KiB by the end. "
            "The table omits the smallest kinds of keys."
        ),
        _table(("Median after the warm-up", "First third", "Last third", "Limit"), trends),
    ]
    return "\n\n".join(paragraphs)


def draw(events: Sequence[Event], path: Path) -> None:
    plt = import_module("matplotlib.pyplot")  # Only the `bench` dependency group has it.
    plt.switch_backend("svg")
    plt.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "echomq", "font.size": 9})
    [began], panels = select(events, Began), _panels(events)
    figure, (top, *rest) = plt.subplots(
        1 + len(panels), sharex=True, figsize=(9, 13), layout="constrained", height_ratios=[1] + [2] * len(panels)
    )
    top.set(yticks=[], ylim=(len(_FAULT_MARKERS), -1), xlim=(0, began.duration_s / 60))
    for row, (kind, marker) in enumerate(_FAULT_MARKERS.items()):
        minutes = [(fault.at - began.at) / 60 for fault in select(events, Fault) if fault.kind == kind]
        top.plot(minutes, [row] * len(minutes), marker, label=kind, markersize=5)
    for axes, (title, lines) in zip(rest, panels.items(), strict=True):
        for label, points in lines.items():
            axes.plot([(at - began.at) / 60 for at in points], list(points.values()), label=label, linewidth=1.1)
        if title == _LATENCY:
            axes.set_yscale("log")
        else:
            axes.set_ylim(0, axes.dataLim.y1 * 1.1)
        axes.grid(axis="y", linewidth=0.3)
    for axes, title in zip((top, *rest), ("Faults", *panels), strict=True):
        axes.set_title(title, loc="left", fontsize=10, fontweight="bold")
        axes.axvspan(0, WARM_UP_S / 60, color="#f3f4f6", zorder=0)
        axes.legend(loc="center left", bbox_to_anchor=(1, 0.5), frameon=False)
        axes.spines[["top", "right"]].set_visible(False)
    rest[-1].set_xlabel("Minutes (the warm-up is shaded)")
    figure.savefig(path, facecolor="white", metadata={"Date": None, "Creator": None})


def _panels(events: Sequence[Event]) -> dict[str, dict[str, dict[float, float]]]:
    """Return the values by chart, line and time."""
    [began], samples = select(events, Began), select(events, Sample)
    minutes = defaultdict(list)
    for at, latency in sorted(_latencies_ms(events).items()):
        minutes[at - (at - began.at) % 60 + 30].append(latency)
    kinds = [kind for kind, _ in Counter(samples[-1].keys).most_common() if not kind.startswith("series")][:4]
    return {
        "Memory of the primary, MiB": {
            "total": {s.at: s.server["used_memory"] / _MIB for s in samples},
            "all keys": {s.at: sum(s.key_bytes.values()) / _MIB for s in samples},
            "statistics": {s.at: statistics_total(s.key_bytes) / _MIB for s in samples},
        },
        "Resident memory of each command with at most one task process, MiB": {
            name: {s.at: s.processes[name].rss / _MIB for s in samples} for name in samples[0].processes
        },
        "Keys": {
            "total": {s.at: sum(s.keys.values()) for s in samples},
            **{kind: {s.at: s.keys.get(kind, 0) for s in samples} for kind in kinds},
            "statistics": {s.at: statistics_total(s.keys) for s in samples},
        },
        "Connections": {
            "primary": {s.at: s.server["connected_clients"] for s in samples},
            "PostgreSQL": {s.at: s.database_connections for s in samples},
        },
        _LATENCY: {
            "median": {at: median(values) for at, values in minutes.items()},
            "maximum": {at: max(values) for at, values in minutes.items()},
        },
        "Load average of the machine": {"one minute": {s.at: s.load_average for s in samples}},
    }


def _latencies_ms(events: Sequence[Event]) -> dict[float, float]:
    started = {start.order: start.at for start in reversed(select(events, Started))}
    return {p.at: (started[p.order] - p.at) * 1000 for p in select(events, Placing) if p.order in started}


def _table(headings: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    lines = [headings, ["---", *["---:"] * (len(headings) - 1)]]
    lines += [[str(name), *(f"{value:,.0f}" for value in values)] for name, *values in rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
