"""The gaps of several runs, for the runner's table and JSON."""

from collections.abc import Sequence
from typing import Any

from tests.chaos.network.checker import NetworkReport

GAPS_CAPTION = "Seconds from the announcement until the work resumed, or that a first call took (and the longest gap):"


def summarize_gaps(name: str, mode: str, reports: Sequence[NetworkReport]) -> dict[str, Any]:
    """Return the worst figures of a scenario's runs."""
    measured = [report.gaps for report in reports if report.gaps]
    return {
        "scenario": name,
        "mode": mode,
        "runs": len(reports),
        "failed": sum(bool(report.violations) for report in reports),
        "failover_s": _worst([report.failover_s for report in reports]),
        "gaps": {
            work: {
                "resumed_s": _worst([gaps[work].resumed_s for gaps in measured]),
                "longest_s": _worst([gaps[work].longest_s for gaps in measured]),
            }
            for work in (measured[0] if measured else ())
        },
    }


def tabulate_gaps(summaries: Sequence[dict[str, Any]]) -> list[list[str]]:
    """Return a table with a column for each summary and a row for each kind of work."""
    rows = [[name, *(str(summary[name]) for summary in summaries)] for name in summaries[0] if name != "gaps"]
    works = dict.fromkeys(work for summary in summaries for work in summary["gaps"])
    return rows + [[work, *(_format_gap(summary["gaps"].get(work)) for summary in summaries)] for work in works]


def _worst(seconds: Sequence[float | None]) -> float | None:
    return None if None in seconds else round(max(value or 0 for value in seconds), 1)


def _format_gap(gap: dict[str, float | None] | None) -> str:
    if gap is None:
        return ""
    resumed = "failed" if gap["resumed_s"] is None else str(gap["resumed_s"])
    return resumed if gap["longest_s"] is None else f"{resumed} ({gap['longest_s']})"
